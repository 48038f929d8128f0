"""One table of failures gets the same cause and action in a local run, `observe`, a saved report and the operator."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure

from paceline.diagnosis.observe import ends, exception_notes, outcome
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.reports.sources import saved_reports
from paceline.launch.local.preflight import Request
from paceline.launch.local.replica import Replica, Start
from paceline.launch.local.restarts import RunHistory
from paceline.launch.local.run_monitor import RunMonitor
from paceline.launch.local.run_processes import Interrupts
from paceline.launch.record import report_files
from paceline_core import errors
from paceline_core.failures import policy
from paceline_core.failures.ends import of_exit
from paceline_core.failures.policy import Action, Blame, History, Policy, Rule
from paceline_core.failures.process import Process
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import validation
from paceline_operator.decisions.failure_policy import UNANSWERED_SECONDS
from paceline_operator.inputs import termination_message
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import settle
from tests.support.records import settings_of
from tests.support.runs import eventually, manifest

RANKS = 4
RUN_POLICY = {"backoffLimit": 3, "failOnExitCodes": [42]}
KEY_ERROR = "raise KeyError('label')"
OTHER_ERROR = "raise ValueError('unrelated')"
LOST_PEER = "raise RuntimeError('gloo: Connection closed by peer')"
KILLED = "os.kill(os.getpid(), signal.SIGKILL)"
ABORTED = "os.kill(os.getpid(), signal.SIGABRT)"
# A rank fails once the one before it is gone, and records that as a worker and as an observed rank would.
SCRIPT = """
import json, os, pathlib, resource, signal, sys, time
from paceline.diagnosis.observe import exception_notes
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.probe import failure

os.environ["TORCHELASTIC_RESTART_COUNT"] = "0"
signal.signal(signal.SIGTERM, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
rank, faults = os.environ["PACELINE_ORDINAL"], json.loads(sys.argv[1])
pathlib.Path(f"new-{rank}").write_text(str(os.getpid()))
os.rename(f"new-{rank}", f"pid-{rank}")
if rank in faults:
    while not all(os.path.exists(f"pid-{other}") for other in faults):
        time.sleep(0.01)
    for earlier in list(faults)[: list(faults).index(rank)]:
        while os.path.exists(f"/proc/{open(f'pid-{earlier}').read()}"):
            time.sleep(0.01)
        time.sleep(0.2)  # For its parent to note the time.
    try:
        exec(faults[rank])
    except Exception as error:
        failure.write(error, os.environ["PACELINE_TERMINATION_LOG"])
        exception_notes.note(error, Settings(".", "aaaaaaaa", "job", 1, notes="notes"), int(rank))
        raise
"""


@dataclass
class Row:
    faults: dict[int, str]  # By rank, in the order in which they fail.
    rank: int  # The root cause.
    cause: str
    action: Action = Action.RESTART
    processes: int = 1  # In each pod.

    def command(self) -> list[str]:
        return [sys.executable, "-c", SCRIPT, json.dumps(self.faults)]


TABLE = {
    "a crash, then another error": Row({3: KEY_ERROR, 0: OTHER_ERROR}, 3, "exception"),
    "the second rank of a pod": Row({3: KEY_ERROR, 2: OTHER_ERROR}, 3, "exception", processes=2),
    "a kill, then a fatal exit code": Row({1: KILLED, 2: "sys.exit(42)"}, 1, "signal", Action.FAIL),
    "a kill and its victim in one pod": Row({3: KILLED, 2: LOST_PEER}, 3, "signal", processes=2),
    "victims exit before their cause": Row({0: LOST_PEER, 1: ABORTED, 2: KEY_ERROR}, 2, "exception"),
}


def history_of(folder: Path) -> RunHistory:
    training = validation.training(manifest(["true"], "AllReduce", workers=RANKS, runPolicy=RUN_POLICY))
    history = RunHistory(Request(folder, "", training, folder, timeouts=Timeouts(settle=0, stopped=0.1)))
    history.observe({"native": True})
    return history


def monitor_of(folder: Path, commands: list[list[str]]) -> RunMonitor:
    """Return the monitor of a local run whose workers have started with these commands."""
    replicas = []
    for rank, command in enumerate(commands):
        record = folder / f"failure-{rank}"
        own = {**os.environ, "PACELINE_ORDINAL": str(rank), "PACELINE_TERMINATION_LOG": str(record)}
        start = Start(f"worker-{rank}", command, own, folder, folder / f"log-{rank}", record, ())
        replicas.append(Replica(start, lambda *_: None))
    processes = SimpleNamespace(replicas=replicas, launcher_hint=lambda _: None)
    monitor = RunMonitor(history_of(folder), processes, SimpleNamespace(note=print), Interrupts())
    monitor._fetch_status = lambda: None
    return monitor


def of_observe(folder: Path, codes: dict[int, int]):
    """Explain the notes of the ranks, with the error that torchrun would raise for their exit codes."""
    settings = Settings(str(folder), "aaaaaaaa", "job", 1, notes=str(folder / "notes"))
    failures = {rank: ProcessFailure(rank, 1, code, "") for rank, code in codes.items() if code}
    exception_notes.note(ChildFailedError("train.py", failures), settings)
    ranks = {rank: Process(rank, step=5) for rank in codes}
    return outcome.conclude(ranks, dict.fromkeys(ranks, "a"), {"a": ends.of_command(settings, 1, 0)}).explanation


def run_pods(folder: Path, command: list[str], processes: int, workers: int = RANKS, **more) -> Scene:
    """Run each pod's entrypoint, and return what the operator then sees."""
    pods = workers // processes
    document = manifest(["true"], "AllReduce", workers=pods, runPolicy=RUN_POLICY, **more)
    document["spec"]["workers"]["processesPerReplica"] = processes
    spec = validation.training(document).spec
    scene = Scene(a_spec(pods, strategy="AllReduce", runPolicy=RUN_POLICY), joined=True).running()
    with ExitStack() as stack:
        running = {}
        for role, ordinal in [(Role.COORDINATOR, 0), *((Role.WORKER, each) for each in range(pods))]:
            log = folder / f"{role}-{ordinal}"
            settings = ProcessSettings(
                role, ordinal, "test", "a" * 32, spec, ("127.0.0.1:1",), termination_log=str(log)
            )
            own = replace(settings, timeouts=Timeouts(stopped=0.1, worker_exit=600)).to_environment()
            own |= settings_of(folder).to_environment()
            own["PACELINE_PROCESSES"] = str(processes if role is Role.WORKER else 1)
            words = [sys.executable, "-m", "paceline.entrypoint", *(command if role is Role.WORKER else ["true"])]
            running[log] = stack.enter_context(subprocess.Popen(words, cwd=folder, env=os.environ | own))
    for log, pod in running.items():
        if pod.returncode:
            message = log.read_text() if log.exists() else ""
            scene.fail(log.name, pod.returncode, termination_message.details(message), message=message)
    return scene


def of_operator(scene: Scene) -> tuple[str, Action]:
    scene.now += UNANSWERED_SECONDS
    settle(scene)
    return scene.state.failures[0].replica, Action.FAIL if scene.state.result else Action.RESTART


@pytest.mark.slow
@pytest.mark.parametrize("name", TABLE)
def test_every_caller_names_the_same_cause(name: str, tmp_path: Path, monkeypatch) -> None:
    row = TABLE[name]
    local, cluster = tmp_path / "local", tmp_path / "cluster"
    local.mkdir()
    cluster.mkdir()

    monitor = monitor_of(local, [row.command()] * RANKS)
    replicas = monitor._processes.replicas
    eventually(lambda: None not in [replica.code() for replica in replicas])
    assert monitor._failed()
    assert monitor._verdict.action is row.action
    explanations = {"run": monitor._failure.explanation}
    explanations["observe"] = of_observe(local, {replica.ordinal: replica.code() for replica in replicas})

    scene = run_pods(cluster, row.command(), row.processes, checkpoint={"everySteps": 1, "to": str(cluster)})
    monkeypatch.chdir(cluster)
    saved = saved_reports.to_run(report_files.read(str(cluster / "test"))).result()
    explanations["saved report"] = saved.explanation
    for caller, explanation in explanations.items():
        assert (explanation.cause, explanation.workers) == (row.cause, (row.rank,)), caller
    assert monitor._failure.replica == saved.error.replica == f"worker-{row.rank}"
    assert monitor._failure.message == saved.error.message

    for second, rank in enumerate(row.faults):  # The kubelet reports when each container has ended.
        scene.change(f"worker-{rank // row.processes}", noticed=scene.now + second)
    assert of_operator(scene) == (f"worker-{row.rank // row.processes}", row.action)
    assert ("KeyError" if row.cause == "exception" else "137") in scene.state.failures[0].message
    if row.action is Action.FAIL:
        why = "The exit code 42 of worker-2 is in runPolicy.failOnExitCodes"
        assert why in scene.state.message
        assert why in monitor._failure.explanation.message


STOPS = """
import os, signal
from types import SimpleNamespace
from paceline.training.backends.all_reduce.member import meet
meet(SimpleNamespace(servers=["host:1"]), SimpleNamespace(meet=lambda _: None), unmodified=True)
os.kill(os.getpid(), signal.SIGSTOP)
"""


@pytest.mark.slow
def test_stopped_unmodified_script_is_restarted_by_a_local_run_and_in_a_pod(tmp_path: Path) -> None:
    command = [sys.executable, "-c", STOPS]
    monitor = monitor_of(tmp_path, [command])
    monitor._check_run = lambda: None
    eventually(monitor._failed)
    assert monitor._verdict.action is Action.RESTART
    scene = run_pods(tmp_path, command, processes=1, workers=1)
    assert of_operator(scene) == ("worker-0", Action.RESTART)
    for message in (monitor._failure.message, scene.state.failures[0].message):
        assert "was stopped (SIGSTOP) for 0.1 s and was killed" in message


LOCAL = Policy(retries_errors=False, counts_disruptions=True, replaces_victims=False, replaces_unneeded=False)


@pytest.mark.parametrize(
    ("kind", "code", "in_cluster", "locally"),
    [
        ("ValueError", 1, (Action.REPLACE, True), (Action.FAIL, True)),
        ("StoreRefused", 1, (Action.REPLACE, True), (Action.FAIL, True)),
        ("ModelMismatch", 1, (Action.FAIL, True), (Action.FAIL, True)),
        ("WorkerQuarantined", 1, (Action.REPLACE, True), (Action.REPLACE, True)),
        ("PlaceTaken", 1, (Action.REPLACE, False), (Action.REPLACE, True)),
        ("PeerLost", 1, (Action.REPLACE, True), (Action.RESTART, True)),
        ("BatchNeeded", 1, (Action.REPLACE, False), (Action.REPLACE, False)),
        ("CheckpointSkipped", 1, (Action.RESTART, False), (Action.RESTART, False)),
        ("", -9, (Action.REPLACE, True), (Action.REPLACE, True)),
    ],
)
def test_policy_holds_the_intended_differences(kind, code, in_cluster, locally) -> None:
    spec = Scene(a_spec(strategy="Asynchronous")).spec
    end = of_exit(
        "worker-0", code, {"kind": kind, "victim": issubclass(getattr(errors, kind, object), errors.PeerLost)}
    )
    verdicts = [policy.decide([end], spec, each, History(), lambda _: True) for each in (Policy(), LOCAL)]
    assert [(verdict.action, verdict.counts) for verdict in verdicts] == [in_cluster, locally]


@pytest.mark.parametrize("kind", policy.PERMANENT)
def test_permanent_kinds_are_paceline_errors(kind: str) -> None:
    assert issubclass(getattr(errors, kind), errors.PacelineError)


def test_rule_in_the_manual_reaches_a_local_run_and_the_operator(tmp_path: Path, monkeypatch) -> None:
    record = {"kind": "RuntimeError", "message": "Duplicate GPU detected : rank 0 and rank 1", "victim": False}

    def actions() -> tuple[Action, Action]:
        scene = Scene(a_spec(strategy="AllReduce")).running().fail("worker-0", details=record)
        return history_of(tmp_path).judge([of_exit("worker-0", 1, record)]).action, of_operator(scene)[1]

    assert actions() == (Action.RESTART, Action.RESTART)
    manual = (Path(__file__).parents[1] / "contributing/architecture.md").read_text()
    (row,) = (line for line in manual.splitlines() if line.startswith("Rule("))
    monkeypatch.setattr(policy, "RULES", (eval(row, {"Rule": Rule, "Blame": Blame, "Action": Action}), *policy.RULES))
    assert actions() == (Action.FAIL, Action.FAIL)
