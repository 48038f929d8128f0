"""A process that stays stopped (SIGSTOP) is killed if the training can recover, and reported otherwise."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from paceline.launch.processes.stopped import StoppedProcesses
from paceline_core.lifecycle.timeouts import Timeouts
from tests.support.runs import Outcome, Reference, eventually, manifest
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import CHECKPOINT, SCRIPT
from tests.support.trainer.restarts import ended, process_of, saving, started, steps_of

STOPPED_SECONDS = Timeouts.stopped
SOON = Timeouts(stopped=1.0).to_environment()
SLOW = edited(SCRIPT, {"    optimizer.zero_grad()": "    optimizer.zero_grad(); time.sleep(0.05)"})


@contextmanager
def process(*command: str) -> Iterator[int]:
    child = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert child.stdout is not None
        assert child.stdout.readline() == "ready\n"
        yield child.pid
    finally:
        child.kill()
        child.communicate()


def is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def overdue(watch: StoppedProcesses, pid: int, seconds: float, begins: float = 0.0) -> dict[int, int]:
    """Poll once a second, and return the last result."""
    return [watch.overdue([pid], begins + second) for second in range(int(seconds) + 1)][-1]


def test_long_stopped_process_is_detected() -> None:
    with process(sys.executable, "-c", "print('ready', flush=True); import time; time.sleep(60)") as pid:
        watch = StoppedProcesses(STOPPED_SECONDS)
        assert overdue(watch, pid, 2 * STOPPED_SECONDS) == {}
        os.kill(pid, signal.SIGSTOP)
        eventually(lambda: is_stopped(pid))
        assert overdue(watch, pid, STOPPED_SECONDS - 1, 20) == {}
        assert watch.overdue([pid], 20 + STOPPED_SECONDS) == {pid: pid}
        os.kill(pid, signal.SIGCONT)
        eventually(lambda: not is_stopped(pid))
        assert watch.overdue([pid], 21 + STOPPED_SECONDS) == {}


def test_timer_jitter_does_not_reset_the_stopped_time() -> None:
    with process(sys.executable, "-c", "print('ready', flush=True); import time; time.sleep(60)") as pid:
        watch = StoppedProcesses(3.0)
        os.kill(pid, signal.SIGSTOP)
        eventually(lambda: is_stopped(pid))
        assert [watch.overdue([pid], now) for now in (0.01, 1.0, 2.02, 3.0, 4.03)][-1] == {pid: pid}


def test_time_the_watcher_was_stopped_is_not_counted() -> None:
    with process(sys.executable, "-c", "print('ready', flush=True); import time; time.sleep(60)") as pid:
        watch = StoppedProcesses(STOPPED_SECONDS)
        os.kill(pid, signal.SIGSTOP)
        eventually(lambda: is_stopped(pid))
        assert watch.overdue([pid], 0) == {}
        assert watch.overdue([pid], 1000) == {}
        assert watch.overdue([pid], 1001) == {}


def test_stopped_child_is_detected_only_under_a_shell() -> None:
    sleeps = "import os, signal; print('ready', flush=True); os.kill(os.getpid(), signal.SIGSTOP)"
    with process("sh", "-c", f'{sys.executable} -c "{sleeps}"; true') as shell:
        child = int(Path(f"/proc/{shell}/task/{shell}/children").read_text())
        eventually(lambda: is_stopped(child))
        assert overdue(StoppedProcesses(STOPPED_SECONDS), shell, STOPPED_SECONDS) == {shell: child}
        os.kill(child, signal.SIGKILL)
    starts = f"import subprocess, sys, time; c = subprocess.Popen([sys.executable, '-c', {sleeps!r}])\ntry: time.sleep(60)\nfinally: c.kill()"
    with process(sys.executable, "-c", starts) as script:
        child = int(Path(f"/proc/{script}/task/{script}/children").read_text())
        eventually(lambda: is_stopped(child))
        assert overdue(StoppedProcesses(STOPPED_SECONDS), script, STOPPED_SECONDS) == {}
        os.kill(child, signal.SIGKILL)


def in_a_pod(role: str, strategy: str = "Synchronous", **spec) -> dict[str, str]:
    text = json.dumps(manifest(["true"], strategy, **spec)["spec"])
    return {"PACELINE_SPEC": text, "PACELINE_ROLE": role, "PACELINE_ORDINAL": "0"}


@pytest.mark.parametrize("variables", [in_a_pod("ps", checkpoint=CHECKPOINT), in_a_pod("worker", "Asynchronous")])
def test_stopped_process_in_a_pod_is_killed(tmp_path: Path, variables: dict[str, str]) -> None:
    log = tmp_path / "termination-log"
    with process_of_a_pod(**variables, PACELINE_TERMINATION_LOG=str(log)) as pod:
        _, errors = pod.communicate(timeout=30)
    assert pod.returncode == 128 + signal.SIGKILL, errors
    failure = json.loads(log.read_text())
    assert failure["kind"] == "ProcessStopped"
    assert not failure["victim"]
    assert "was stopped (SIGSTOP) for 5 s" in failure["message"]


@pytest.mark.parametrize(
    "variables",
    [
        in_a_pod("worker"),
        in_a_pod("worker", "AllReduce"),
        in_a_pod("ps", "Asynchronous"),
        in_a_pod("worker", checkpoint=CHECKPOINT, runPolicy={"backoffLimit": 0}),
    ],
    ids=["worker", "ring", "server", "no restarts"],
)
@pytest.mark.sweep_except("no restarts")
def test_irreplaceable_stopped_pod_process_is_only_reported(variables: dict[str, str]) -> None:
    with process_of_a_pod(**variables, **SOON) as pod:
        assert pod.stderr is not None
        line = pod.stderr.readline()
        assert "is stopped and is blocking the others; to continue it: kill -CONT" in line
        os.kill(int(line.split()[-1]), signal.SIGCONT)
        assert pod.wait(30) == 0


@contextmanager
def process_of_a_pod(**variables: str) -> Iterator["subprocess.Popen[str]"]:
    command = [sys.executable, "-m", "paceline.entrypoint", "sh", "-c", "kill -STOP $$"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env={**os.environ, **variables}, stdout=pipe, stderr=pipe, text=True) as pod:
        try:
            yield pod
        finally:
            pod.kill()


def stopped(tmp_path: Path, strategy: str, name: str) -> Outcome:
    document = manifest(["python", "train.py"], strategy, workers=2, servers=2, checkpoint=CHECKPOINT)
    runner = started(tmp_path, document, SLOW, **SOON)
    eventually(lambda: steps_of(tmp_path, int(name[-1]) if name.startswith("worker-") else 0) >= 6)
    pid = process_of(runner.pid, name)
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert f"{name}: process {pid} was stopped (SIGSTOP) for 1 s and was killed" in outcome.output
    assert [restart["replica"] for restart in outcome.result["restarts"]] == [name]
    return outcome


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "name"),
    [
        ("Synchronous", "worker-0"),
        ("Synchronous", "ps-0"),
        ("Synchronous", "ps-1"),
        ("AllReduce", "worker-1"),
        ("AllReduce", "coordinator-0"),
    ],
)
@pytest.mark.sweep_except("AllReduce-worker-1")
def test_run_recovers_from_a_stopped_process(tmp_path: Path, reference: Reference, strategy: str, name: str) -> None:
    outcome = stopped(tmp_path, strategy, name)
    assert outcome.result["weights_sha256"] == reference(saving(strategy), SCRIPT).result["weights_sha256"]
    assert outcome.result["restarts"][0]["alone"] == (not name.startswith("ps-"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["worker-1", "ps-1"])
def test_asynchronous_run_recovers_from_a_stopped_process(tmp_path: Path, name: str) -> None:
    assert stopped(tmp_path, "Asynchronous", name).result["restarts"][0]["alone"] == name.startswith("worker-")


@pytest.mark.slow
def test_stopped_worker_is_only_reported_without_checkpoints(tmp_path: Path) -> None:
    document = manifest(["python", "train.py"], "Synchronous", workers=2)
    runner = started(tmp_path, document, SLOW, **SOON)
    eventually(lambda: steps_of(tmp_path) >= 3)
    pid = process_of(runner.pid, "worker-1")
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    message = f"worker-1 is stopped and is blocking the others; to continue it: kill -CONT {pid}"
    eventually(lambda: message in (tmp_path / "output").read_text())
    os.kill(pid, signal.SIGCONT)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count(message) == 1
