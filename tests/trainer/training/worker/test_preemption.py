"""On SIGTERM, the training saves a checkpoint first and loses no step."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from paceline_core.lifecycle import limits, timeouts
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest import validation
from paceline_core.modes import names
from tests.support import checkpoint_folder
from tests.support.runs import Outcome, Reference, eventually, manifest
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import STEPS, to_the_end
from tests.support.trainer.preemption import SLOW, members, resume_from_hint, tell, terminated_run
from tests.support.trainer.restarts import ended, started, steps_of

SELDOM = {"everySteps": 1000}  # so that whatever is saved was saved because of the signal
EXACT = names(lambda mode: mode.knobs.waits_for_all)
OTHERS = names(lambda mode: not mode.knobs.waits_for_all)
TOLD = "received SIGTERM"


def saving(strategy: str, checkpoint: dict[str, Any] | None = None, **spec: Any) -> dict[str, Any]:
    return manifest(["python", "train.py"], strategy, workers=2, servers=2, checkpoint=checkpoint or SELDOM, **spec)


@pytest.fixture(scope="module", params=EXACT)
def undisturbed(request: pytest.FixtureRequest, reference: Reference) -> Outcome:
    return to_the_end(reference, request.param)


@pytest.mark.slow
@pytest.mark.parametrize(
    "who",
    [
        "worker-0",
        pytest.param("worker-1", marks=pytest.mark.sweep),
        "first server",
        pytest.param("last server", marks=pytest.mark.sweep),
        "all",
    ],
)
@pytest.mark.sweep_except("Synchronous-first server", "AllReduce-all")
def test_sigterm_to_any_process_loses_no_step(
    tmp_path: Path, undisturbed: Outcome, who: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(timeouts.VARIABLE, '{"coordinator_exit": 25}')  # The last steps fit in, even on a busy machine.
    outcome = terminated_run(tmp_path, saving(undisturbed.result["strategy"]), who)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    if undisturbed.result["strategy"] == "AllReduce" and who in ("first server", "last server"):
        assert outcome.result["restarts"] == [], "the coordinator stays until the end, if that comes soon"
        return
    (restart,) = outcome.result["restarts"]
    assert restart["alone"] == who.startswith("worker-")
    assert restart["alone"] or restart["step"] >= 6, outcome.output
    for worker in (0, 1):
        repeats = restart["alone"] and who == f"worker-{worker}"  # by itself, to be where it was
        assert (steps_of(tmp_path, worker) == STEPS) != repeats, "none was made twice"
    assert "Terminated" not in outcome.output, "the processes of DataLoaders were let be"


@pytest.mark.slow
def test_interrupted_run_saves_and_prints_how_to_resume(tmp_path: Path, undisturbed: Outcome) -> None:
    outcome = terminated_run(tmp_path, saving(undisturbed.result["strategy"]), "runner")
    assert (outcome.code, outcome.result["result"]) == (130, "Interrupted"), outcome.output
    assert (
        "saving a checkpoint after the next update, then stopping; press Ctrl-C again to stop immediately"
        in outcome.output
    )
    steps = steps_of(tmp_path)
    resumed = resume_from_hint(tmp_path, outcome)
    assert resumed.code == 0, resumed.output
    assert resumed.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert f"from step {steps} of" in resumed.output, "the last step that was made"
    assert [steps_of(tmp_path, worker) for worker in (0, 1)] == [STEPS, STEPS]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", EXACT)
def test_script_under_a_shell_saves_on_sigterm(tmp_path: Path, strategy: str) -> None:
    document = saving(strategy)
    container = document["spec"]["workers"]["template"]["spec"]["containers"][0]
    container["command"] = ["sh", "-c", "echo begins; python train.py; exit $?"]
    outcome = terminated_run(tmp_path, document, "runner")
    assert (outcome.code, outcome.result["result"]) == (130, "Interrupted"), outcome.output
    assert "saved: step " in outcome.output


@pytest.mark.slow
@pytest.mark.parametrize("strategy", OTHERS)
def test_terminated_worker_saves_before_it_is_replaced(tmp_path: Path, strategy: str) -> None:
    outcome = terminated_run(tmp_path, saving(strategy), "worker-1")
    assert outcome.code == 0, outcome.output
    (restart,) = outcome.result["restarts"]
    assert (restart["replica"], restart["alone"]) == ("worker-1", True)
    assert restart["message"] == "was killed by signal SIGTERM"
    assert checkpoint_folder.complete(outcome.folder / "checkpoints"), outcome.output


@pytest.mark.slow
@pytest.mark.parametrize("who", ["runner", pytest.param("first server", marks=pytest.mark.sweep), "all"])
@pytest.mark.parametrize("strategy", OTHERS)
def test_asynchronous_sigterm_loses_at_most_a_step_per_worker(tmp_path: Path, strategy: str, who: str) -> None:
    outcome = terminated_run(tmp_path, saving(strategy), who)
    if who == "runner":
        assert outcome.code == 130, outcome.output
        before = outcome.result["version"]
        outcome = resume_from_hint(tmp_path, outcome)
        newest = int(outcome.output.partition("from step ")[2].partition(" ")[0])
        assert before - newest <= 2, outcome.output
    assert outcome.code == 0, outcome.output
    assert all(w["state"] == "finished" for w in outcome.result["workers"])
    assert all(restart["step"] is None or restart["step"] >= 6 for restart in outcome.result["restarts"])
    if who == "all":  # nobody takes the place of a worker whose servers end too
        assert [restart["alone"] for restart in outcome.result["restarts"]] == [False]


STUCK = """
import os, time, torch, paceline
model = torch.nn.Linear(8, 8)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
seen = open(f"{os.environ['SEEN']}-{paceline.rank()}", "a")
for step in range(10):
    if step == 3 and paceline.rank() == 1: time.sleep(3600)
    optimizer.zero_grad()
    loss = model(torch.randn(4, 8)).square().mean()
    if step == 3: print("about to wait", file=seen, flush=True)
    loss.backward()
    optimizer.step()
    print(step, file=seen, flush=True)
"""


def with_endless_grace(document: dict[str, Any]) -> dict[str, Any]:
    """Return the manifest with a grace period that outlasts the test, so that waiting for it fails the test."""
    document["spec"]["workers"]["template"]["spec"]["terminationGracePeriodSeconds"] = 3600
    return document


def in_the_long_step(tmp_path: Path, document: dict[str, Any]) -> subprocess.Popen[str]:
    """Start a run in which worker 1 is stuck in a step and worker 0 waits for it."""
    runner = started(tmp_path, document, STUCK)
    eventually(lambda: steps_of(tmp_path) >= 4 or runner.poll() is not None)
    return runner


@pytest.mark.slow
@pytest.mark.parametrize("strategy", EXACT)
@pytest.mark.sweep_except("Synchronous")
def test_second_signal_stops_the_run_immediately(tmp_path: Path, strategy: str) -> None:
    runner = in_the_long_step(tmp_path, with_endless_grace(saving(strategy)))
    tell(runner, "runner")
    eventually(lambda: (tmp_path / "output").read_text().count(TOLD) == 2)
    time.sleep(limits.SAME_ORDER_SECONDS)  # one that comes sooner is taken for the first
    tell(runner, "runner")
    outcome = ended(runner, tmp_path)
    assert outcome.code == 130, outcome.output
    assert "no checkpoint was saved" in outcome.output


@pytest.mark.slow
@pytest.mark.parametrize("strategy", EXACT)
def test_second_signal_stops_a_blocked_worker(tmp_path: Path, strategy: str) -> None:
    """With AllReduce the worker blocks in torch's C++ code, where Python runs no signal handler."""
    runner = in_the_long_step(tmp_path, saving(strategy, runPolicy={"backoffLimit": 0}))
    pid = members(runner)["worker-0"]
    os.kill(pid, signal.SIGTERM)
    eventually(lambda: TOLD in (tmp_path / "output").read_text())
    for _ in range(3):  # at first it is taken for the same: whoever ends all processes of a machine sends it too
        os.kill(pid, signal.SIGTERM)
    assert "after a second SIGTERM" not in (tmp_path / "output").read_text()

    def told_again() -> bool:
        if runner.poll() is None and (at := members(runner).get("worker-0")) is not None:
            os.kill(at, signal.SIGTERM)
        return "after a second SIGTERM" in (tmp_path / "output").read_text()

    eventually(told_again)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 1, outcome.output
    assert "worker-0 exits at once after a second SIGTERM" in outcome.output
    assert outcome.result["error"]["message"] == "was killed by signal SIGTERM"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", EXACT)
def test_workers_exit_within_the_grace_period(tmp_path: Path, strategy: str) -> None:
    document = saving(strategy)
    document["spec"]["workers"]["template"]["spec"]["terminationGracePeriodSeconds"] = 2
    runner = in_the_long_step(tmp_path, document)
    began = time.monotonic()
    tell(runner, "all")
    eventually(
        lambda: all(name not in members(runner) for name in ("worker-0", "worker-1")) or runner.poll() is not None
    )
    assert time.monotonic() - began >= 1.6, "the workers use their grace period"
    tell(runner, "runner") if runner.poll() is None else None
    outcome = ended(runner, tmp_path)
    assert "exits without a checkpoint: none was complete within 1.6 s" in outcome.output


@pytest.mark.slow
def test_workers_exit_at_once_with_nothing_to_save(tmp_path: Path) -> None:
    script = edited(
        STUCK, {"for step in range(10):": "print('here', file=seen, flush=True); time.sleep(3600)\nfor step in ():"}
    )
    runner = started(tmp_path, with_endless_grace(saving("Synchronous")), script)
    eventually(lambda: steps_of(tmp_path) and steps_of(tmp_path, 1))
    tell(runner, "runner")
    outcome = ended(runner, tmp_path)
    assert outcome.code == 130, outcome.output
    assert outcome.output.count("exits: nothing to save") == 2


OWN = """
import signal
def mine(*_):
    print("mine", flush=True)
    raise SystemExit(7)
"""


@pytest.mark.slow
@pytest.mark.parametrize("before", [True, False], ids=["before", "after"])
def test_scripts_own_sigterm_handler_is_kept(tmp_path: Path, before: bool) -> None:
    sets, anchor = "signal.signal(signal.SIGTERM, mine)\n", "torch.manual_seed(100"
    script = OWN + (sets + SLOW if before else edited(SLOW, {anchor: sets + anchor}))
    outcome = terminated_run(tmp_path, saving("Synchronous", runPolicy={"backoffLimit": 0}), "worker-1", script=script)
    assert outcome.code == 1, outcome.output
    assert "[worker-1] mine" in outcome.output
    assert f"worker-1 {TOLD}" not in outcome.output


FORKS = """
import multiprocessing
for method in ("fork", "spawn"):
    process = multiprocessing.get_context(method).Process(target=time.sleep, args=(60,))
    process.start()
    process.terminate()
    process.join()
    print(method, process.exitcode, flush=True)
"""


@pytest.mark.slow
def test_terminating_a_child_process_does_not_stop_the_worker(tmp_path: Path) -> None:
    main = "if __name__ == '__main__':\n" + "".join(
        f"    {line}\n" for line in (edited(STUCK, {"3600": "0"}) + FORKS).splitlines()
    )
    outcome = ended(started(tmp_path, saving("Synchronous"), main), tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("fork -15") == outcome.output.count("spawn -15") == 2
    assert TOLD not in outcome.output


@pytest.mark.slow
def test_sigterm_without_checkpoints_saves_nothing(tmp_path: Path) -> None:
    document = saving("Synchronous")
    del document["spec"]["checkpoint"]
    outcome = terminated_run(tmp_path, document, "runner")
    assert outcome.code == 130, outcome.output
    assert TOLD not in outcome.output
    assert not re.search("sav(ed|ing)", outcome.output)


AWAITS_SIGTERM = """
import os, signal, time
from paceline.training.worker.preemption import Preemption
from paceline_core.lifecycle.launch import ProcessSettings
Preemption(ProcessSettings.from_environment(os.environ), lambda: None, lambda: {"step": 23})
signal.raise_signal(signal.SIGTERM)
time.sleep(3600)
"""


def test_terminating_worker_records_its_step_while_its_server_is_silent(tmp_path: Path) -> None:
    message = tmp_path / "termination-log"
    spec = validation.training(saving("AllReduce", security={"transport": "Insecure"})).spec
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        launch = ProcessSettings(
            Role.WORKER, 0, "t", "0" * 32, spec, (address,), termination_log=str(message), grace=600
        )
        with subprocess.Popen(
            [sys.executable, "-c", AWAITS_SIGTERM], env=os.environ | launch.to_environment()
        ) as worker:
            try:
                eventually(lambda: message.exists() and message.read_text())
                assert (json.loads(message.read_text()), worker.poll()) == ({"step": 23}, None)
            finally:
                worker.kill()
