"""A worker's supervisor reports for it from its log, and kills it if the control server says that it hangs."""

import json
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest

from paceline.base.transport import control_link
from paceline.base.transport.messages import IdleAnswer
from paceline.diagnosis.observe.rank_logs import DumpTarget, LogEntry, LogName, LogWriter
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.launch.processes.child import Child
from paceline.launch.ranks import worker_relay
from paceline.launch.ranks.frozen_ranks import FrozenRanks
from paceline.launch.ranks.worker_relay import WorkerRelay
from paceline_core.lifecycle.launch import LOG_FOLDER, Role
from tests.support.inprocess import launch
from tests.support.runs import LONGEST_SECONDS, environment, eventually

IDLE = IdleReport(9, 9, ((("/app/train.py", 8, "read"),),), waiting=False)
SETTINGS = launch(Role.WORKER, gradients={"timeoutSeconds": 2})


@pytest.fixture
def server(monkeypatch):
    """Stand in for the control server. `reports` holds those of the open connection."""
    state = SimpleNamespace(reports=[], exit=None)
    channel = SimpleNamespace(
        send=lambda _, parts: state.reports.append(json.loads(bytes(parts[0]))),
        expect=lambda _: None,
        message=lambda *_: IdleAnswer(state.exit),
        close=state.reports.clear,
    )
    monkeypatch.setattr(control_link, "connect", lambda *_: channel)
    return state


@pytest.fixture
def child():
    with subprocess.Popen(["sleep", "600"]) as process:
        yield Child("worker-0", process, None, {})
        process.kill()


def relayed(folder, child):
    """Start a relay, and return a function that writes a record of the child."""
    settings = replace(SETTINGS, termination_log=str(folder / "failure"))
    worker_relay.start(child, settings.to_environment() | {LOG_FOLDER: str(folder)})
    writer = LogWriter(folder, 0, LogName(0, 1, SETTINGS.training_id[:8]))
    target = DumpTarget(child.process.pid, child.process.pid, 1)
    return lambda idle=None: writer.append([LogEntry(idle=idle, process=target)])


def test_report_is_withdrawn_when_the_worker_continues(tmp_path, server, child):
    write = relayed(tmp_path, child)
    eventually(lambda: write(IDLE) or server.reports)
    eventually(lambda: write() or not server.reports)


def test_silent_worker_that_dumps_no_stacks_is_not_reported(tmp_path, server, child):
    write = relayed(tmp_path, child)
    eventually(lambda: write(IDLE) or server.reports)
    eventually(lambda: not server.reports)


def test_stopped_worker_is_reported_but_never_stands_still(tmp_path, server, child):
    child.process.send_signal(signal.SIGSTOP)
    relayed(tmp_path, child)()
    eventually(lambda: server.reports)
    assert (server.reports[0]["frozen"], server.reports[0]["still_seconds"]) == (True, 0)


def test_hung_worker_is_killed_with_the_reason(tmp_path, server, child):
    server.exit = "worker-0 hangs"
    write = relayed(tmp_path, child)
    eventually(lambda: write(IDLE) or child.process.poll())
    record = json.loads((tmp_path / "failure").read_text())
    assert (child.process.returncode, record["kind"]) == (-signal.SIGKILL, "WorkerHung")
    assert "worker-0 hangs" in record["message"]


def test_error_in_the_relay_is_one_warning(tmp_path, child, monkeypatch, capsys):
    monkeypatch.setattr(WorkerRelay, "_read", lambda _: 1 / 0)
    WorkerRelay(child, SETTINGS, str(tmp_path)).run()
    (line,) = capsys.readouterr().err.splitlines()
    assert "a hang of worker-0 will not be reported: ZeroDivisionError" in line


def test_pause_of_the_supervisor_does_not_count_as_a_ranks_silence(tmp_path, child):
    frozen = FrozenRanks(Settings(str(tmp_path), "0000000a", "test", 60), 10)
    frozen.add(0, LogEntry(process=DumpTarget(child.process.pid, child.process.pid, 1)), 0)
    silent = []
    for now in (1, 100, 105, 110):
        frozen.reports(now)
        silent.append(frozen.silent(now))
    assert silent == [[], [], [], [0]]


HOLDS_THE_GIL = """
import ctypes, os, torch, paceline
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
paceline.distribute(model, optimizer, total_steps=10)
def read_share():
    ctypes.PyDLL(None).sleep(600)
for step in range(10):
    if step == 5 and os.environ["PACELINE_ORDINAL"] == "1":
        read_share()
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
"""


@pytest.mark.slow
def test_pod_ends_its_frozen_asynchronous_worker(tmp_path):
    (tmp_path / "train.py").write_text(HOLDS_THE_GIL)
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        address = f"127.0.0.1:{listener.getsockname()[1]}"

        def start(role, ordinal, *words, **more):
            settings = launch(role, address, "Asynchronous", 2, ordinal=ordinal, gradients={"timeoutSeconds": 4})
            settings = replace(settings, replaced=True, termination_log=str(tmp_path / settings.name), **more)
            variables = environment() | settings.to_environment()
            command = [sys.executable, "-m", *words]
            process = subprocess.Popen(command, env=variables, cwd=tmp_path, pass_fds=[listener.fileno()])
            stack.callback(process.wait)
            stack.callback(process.terminate)
            return process

        start(Role.SERVER, 0, "paceline.server", listen=f"fd:{listener.fileno()}")
        pods = [start(Role.WORKER, each, "paceline.entrypoint", sys.executable, "train.py") for each in range(2)]
        assert pods[1].wait(LONGEST_SECONDS) == 128 + signal.SIGKILL
    record = json.loads((tmp_path / "worker-1").read_text())
    assert record["kind"] == "WorkerHung"
    assert "worker-1 in read_share" in record["message"]
