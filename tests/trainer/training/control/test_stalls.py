"""A hang names its worker and shows its stack, and a pause on all workers is left alone."""

import json
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paceline.cli import main
from paceline.cli.stacks_command import print_stacks
from paceline.client import kubectl
from paceline.client.cluster_training import ClusterTraining
from paceline.diagnosis.probe.loader_samples import LoaderSamples
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.reports.sources import local_process
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.training.worker.worker_watch import WorkerWatch
from paceline_core.lifecycle.launch import LOG_FOLDER, Role
from tests.support.inprocess import launch
from tests.support.runs import LONGEST_SECONDS, Run, command, environment, eventually, manifest, write

BUSY = IdleReport(1000, 1000, ((("/app/train.py", 8, "read"), ("/app/train.py", 20, "<module>")),), waiting=False)
WAITS = IdleReport(1000, 1000, ((("/app/train.py", 30, "step"),),), waiting=True)


@pytest.mark.parametrize(
    ("manifest_timeout", "script_timeout", "reported"),
    [(600, 120, 120), (600, 1800, 1800), (60, 7200, 7200), (60, 1800, None), (3600, 1800, 1800)],
)
def test_reports_carry_the_scripts_timeout_unless_the_manifest_overrules_it(
    tmp_path, monkeypatch, manifest_timeout, script_timeout, reported
):
    monkeypatch.setenv(LOG_FOLDER, str(tmp_path))
    monkeypatch.setattr(WorkerWatch, "period", LONGEST_SECONDS)
    settings = launch(Role.WORKER, gradients={"timeoutSeconds": manifest_timeout})
    watch = WorkerWatch(settings, PhaseClock(), LoaderSamples())
    watch.respect(script_timeout)
    clock = SimpleNamespace(monotonic=iter([0.0, 1000.0]).__next__)
    monkeypatch.setattr("paceline.diagnosis.stalls.idle_watch.time", clock)
    watch.start(unmodified=True)
    (record,) = watch.take_records(is_last=False)
    watch.stop()
    assert record.idle.timeout == record.process.timeout == reported


@pytest.mark.slow
def test_longer_script_timeout_takes_precedence(run: Run) -> None:
    script = """
        import datetime, time, torch.distributed as dist
        dist.init_process_group("gloo", timeout=datetime.timedelta(hours=2))
        time.sleep(10 if dist.get_rank() == 0 else 0)
        dist.barrier()
    """
    outcome = run(script, strategy="AllReduce", gradients={"timeoutSeconds": 4})
    assert "worker-0 has made no progress" in outcome.output
    assert outcome.code == 0, outcome.output


def test_progress_watch_error_is_logged(tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setenv(LOG_FOLDER, str(tmp_path))
    monkeypatch.setattr(WorkerWatch, "take_records", lambda *_: 1 / 0)
    watch = WorkerWatch(launch(Role.WORKER), PhaseClock(), LoaderSamples())
    watch.start(unmodified=False)
    watch.stop()
    assert re.search("a hang of worker-0 will not be reported, .*: ZeroDivisionError", caplog.text)


def test_worker_without_a_folder_for_its_log_warns(monkeypatch, caplog) -> None:
    monkeypatch.setenv(LOG_FOLDER, "")
    watch = WorkerWatch(launch(Role.WORKER), PhaseClock(), LoaderSamples())
    watch.start(unmodified=False)
    watch.stop()
    assert "a hang of worker-0 will not be reported, because its pod has no temporary folder" in caplog.text


def test_stacks_include_script_threads_but_no_values() -> None:
    def prefetch(secret: str) -> None:
        started.set()
        done.wait()

    started = threading.Event()
    done = threading.Event()
    thread = threading.Thread(target=prefetch, args=("hunter2",), name="hunter2")
    thread.start()
    started.wait()
    text = json.dumps(WorkerWatch(launch(Role.WORKER), PhaseClock(), LoaderSamples()).stacks())
    done.set()
    thread.join()
    assert "prefetch" in text
    assert "hunter2" not in text


def test_stacks_command_collects_from_cluster_pods(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    training = manifest(["python"], "AllReduce", workers=2, processes=2)
    training["spec"]["workers"]["template"]["spec"]["containers"][0]["image"] = "image"
    pods = "/api/v1/namespaces/team/pods"
    pages = {
        "/apis/paceline.dev/v1alpha1/namespaces/team/distributedtrainings/test": training,
        f"{pods}/test-coordinator-0:9090/proxy/stacks": {"workers": {"1": BUSY.stacks}},
        f"{pods}/test-worker-0:9090/proxy/stacks": {"workers": {"0": WAITS.stacks, "1": WAITS.stacks}},
        f"{pods}/test-worker-1:9091/proxy/stacks": {"workers": {"3": WAITS.stacks}},
    }

    def get(_, path: str, seconds: float | None = None) -> Any:
        if path not in pages:
            raise kubectl.KubectlError("NotFound", "the server could not find the requested resource")
        return pages[path]

    monkeypatch.setattr(kubectl.Kubectl, "get", get)
    print_stacks(ClusterTraining("test", "team", kubectl.Kubectl()))
    output = capsys.readouterr()
    assert output.out.splitlines() == [
        "worker-1 (most recent call last):",
        '  File "/app/train.py", line 20, in <module>',
        '  File "/app/train.py", line 8, in read',
        "",
        "workers 0,3 (most recent call last):",
        '  File "/app/train.py", line 30, in step',
    ]
    assert "no stack of worker-2: test-worker-1 does not answer (the server could not find" in output.err


SCRIPT = """
import ctypes, os, signal, time, torch
import torch.distributed as dist
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])  # A child of `perf record` inherits this.
rank = int(os.environ["PACELINE_ORDINAL"])

def read_share():
    if not os.path.exists("gate"):
        os.mkfifo("gate")
        ctypes.PyDLL(None).open(b"gate", os.O_RDONLY)  # It holds the GIL until the test opens the other end.

model = torch.nn.Linear(4, 4)
{setup}
for step in range(10):
    if step == 5 and rank == 1:
        read_share()
    optimizer.zero_grad()
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
"""
OPTIMIZER = "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)"
DISTRIBUTE = f"import paceline; {OPTIMIZER}; paceline.distribute(model, optimizer, total_steps=10)"
DDP = f"dist.init_process_group('gloo'); model = torch.nn.parallel.DistributedDataParallel(model); {OPTIMIZER}"
FSDP = (
    f"dist.init_process_group('gloo'); from torch.distributed.fsdp import fully_shard; fully_shard(model); {OPTIMIZER}"
)
NO_OPTIMIZER = """
import time, torch.distributed as dist

def read_share():
    time.sleep(600)

dist.init_process_group("gloo")
time.sleep(9)
print("the pause is over", flush=True)
if dist.get_rank() == 1:
    read_share()
dist.barrier()
"""


@contextmanager
def running(tmp_path: Path, script: str, **options: Any) -> Iterator["subprocess.Popen[bytes]"]:
    file = write(tmp_path, script, manifest(["python", "train.py"], **options))
    with (tmp_path / "output").open("w") as output:
        process = subprocess.Popen(
            command(file, tmp_path / "run"), cwd=tmp_path, env=environment(), stdout=output, stderr=output
        )
    try:
        yield process
    finally:
        process.terminate()
        process.wait(LONGEST_SECONDS)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, the request for stacks interrupts the call")
@pytest.mark.parametrize(
    ("strategy", "setup"),
    [
        pytest.param("Synchronous", DISTRIBUTE, id="Synchronous"),
        pytest.param("AllReduce", DISTRIBUTE, id="AllReduce", marks=pytest.mark.sweep),
        pytest.param("AllReduce", FSDP, id="FSDP2", marks=pytest.mark.sweep),
    ],
)
def test_worker_holding_the_gil_is_reported_as_hung(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], strategy: str, setup: str
) -> None:
    def stall() -> Any:
        return local_process.get(json.loads((tmp_path / "run/endpoints.json").read_text())["status"])["stall"]

    script = SCRIPT.format(setup=setup) + "while not os.path.exists('end'): model(torch.ones(4)); time.sleep(0.05)"
    with running(tmp_path, script, strategy=strategy, gradients={"timeoutSeconds": 14}) as process:
        eventually(lambda: (tmp_path / "gate").exists() and stall() is not None)
        named = r"worker-1 has made no progress for \d+ s \(at train.py:10.*while worker-0 waits.*: worker-1 in read_"
        assert re.match(named, stall()["message"])
        assert stall()["hung"] == "1"
        assert main(["stacks", str(tmp_path / "run")]) == 0
        (tmp_path / "gate").write_text("")
        eventually(lambda: stall() is None)
        (tmp_path / "end").touch()
        assert process.wait(LONGEST_SECONDS) == 0
    first, second = capsys.readouterr().out.split("\n\n")
    assert (first[:8], second[:8]) == ("worker-0", "worker-1")
    assert second.endswith("line 10, in read_share\n")
    assert (tmp_path / "output").read_text().count("line 10, in read_share") == 1
    assert main(["stacks", str(tmp_path / "run")]) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "setup"),
    [
        pytest.param("AllReduce", DDP, id="DDP", marks=pytest.mark.sweep),
        pytest.param("Asynchronous", DISTRIBUTE, id="Asynchronous"),
        *(
            pytest.param(strategy, DISTRIBUTE, id=strategy, marks=pytest.mark.sweep)
            for strategy in ("StaleSynchronous", "BackupWorkers", "LocalSteps")
        ),
    ],
)
def test_hung_worker_is_restarted_at_the_timeout(run: Run, strategy: str, setup: str) -> None:
    policy = {"backoffLimit": 1, "activeDeadlineSeconds": 120}
    outcome = run(SCRIPT.format(setup=setup), strategy=strategy, gradients={"timeoutSeconds": 4}, runPolicy=policy)
    assert outcome.code == 0, outcome.output
    (restart,) = outcome.result["restarts"]
    assert restart["alone"] == (strategy != "AllReduce")
    assert re.search(r"worker-1 has made no progress .* worker-1 in read_share", restart["message"])


@pytest.mark.slow
def test_optimizerless_script_fails_once_a_worker_waits(run: Run) -> None:
    outcome = run(NO_OPTIMIZER, strategy="AllReduce", gradients={"timeoutSeconds": 4})
    assert "cannot tell whether one hangs" in outcome.output
    assert outcome.output.count("the pause is over") == 2
    assert re.match(r"WorkerHung: worker-1 .* while worker-0 waits.* read_share", outcome.result["error"]["message"])


SKIPS = f"""
import datetime, torch, torch.distributed as dist
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=12))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
{OPTIMIZER}
for step in range(5 if dist.get_rank() == 1 else 6):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
dist.barrier()
"""


@pytest.mark.slow
def test_skipped_batch_is_explained_after_the_scripts_own_timeout(run: Run) -> None:
    outcome = run(SKIPS, strategy="AllReduce", workers=3, runPolicy={"backoffLimit": 0})
    found = outcome.result["explanation"]
    assert (found["cause"], found["workers"], found["victims"]) == ("mismatch", [1], [0, 2]), outcome.output
    assert (found["step"], found["line"]) == (5, "train.py:9")
    assert outcome.output.endswith(f"Failed: {found['message']}\n")


@pytest.mark.parametrize("folder", ["/usr/lib/python3.12/site-packages", "/opt/pytorch"])
def test_position_is_the_users_line_wherever_torch_is_installed(folder):
    frames = (f"{folder}/torch/distributed/distributed_c10d.py", 9, "barrier"), ("/torch/train.py", 4, "main")
    position = replace(WAITS, stacks=(frames,)).position()
    assert (position.line, position.call) == ("train.py:4", "barrier")
