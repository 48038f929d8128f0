"""In Synchronous and AllReduce, a killed worker is replaced while the others wait."""

import os
import random
import re
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.records import story_of
from tests.support.runs import Outcome, Reference, eventually
from tests.support.script_edits import edited
from tests.support.seeds import chosen_seed
from tests.support.trainer.checkpoints import SCRIPT, seen, to_the_end
from tests.support.trainer.replaced_worker import SCRIPTS, SLOW, STEPS, asked
from tests.support.trainer.restarts import ended, held_after, killed_when, process_of, release, started, steps_of

SAMPLE = int(os.environ.get("PACELINE_KILL_STEPS", "1"))  # kills; `make sweep` has more
MODES = ("Synchronous", "AllReduce")


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> Callable[[str], Outcome]:
    return lambda mode: reference(asked(mode, 3, 1000), SCRIPT)


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(240 + 60 * SAMPLE)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.sweep_except("Synchronous")  # For AllReduce, test_ring_recovery.py proves the same.
def test_killed_worker_is_replaced_with_exact_result(
    tmp_path: Path, undisturbed: Callable[[str], Outcome], mode: str
) -> None:
    expected = undisturbed(mode)
    seed = chosen_seed()
    print(f"seed {seed}")
    rng = random.Random(seed)
    for number in range(SAMPLE):
        folder = tmp_path / str(number)
        folder.mkdir()
        worker, step = rng.randrange(3), rng.randrange(1, STEPS - 3)  # Before the script ends.
        print(f"killed around step {step}: worker-{worker}")
        runner = started(folder, asked(mode, 3, 1000), held_after(step + 2, SLOW))
        killed_when(runner, f"worker-{worker}", lambda: steps_of(folder, worker) >= step)  # noqa: B023
        release(folder)
        outcome = ended(runner, folder)
        assert outcome.code == 0, outcome.output
        assert outcome.result["weights_sha256"] == expected.result["weights_sha256"]
        assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [
            (f"worker-{worker}", True)
        ]
        assert not (folder / "run/attempt-1").exists()
        (cost,) = story_of(folder / "run").costs
        assert (cost.incident.replica, cost.incident.action) == (f"worker-{worker}", "replace")
        for other in {0, 1, 2} - {worker}:  # The others repeat no step.
            assert seen(folder, other) == seen(expected.folder.parent, other)
        assert dict.fromkeys(seen(folder, worker)) == dict.fromkeys(seen(expected.folder.parent, worker))
        assert re.search(rf"worker-{worker} rejoined at step \d+", outcome.output)


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_replacement_may_start_later_than_gradient_timeout(
    tmp_path: Path, undisturbed: Callable[[str], Outcome], mode: str
) -> None:
    late = edited(SLOW, {"model, optimizer = pa": LATE + "model, optimizer = pa"}, count=1)
    runner = started(tmp_path, asked(mode, 3, 1000, gradients={"timeoutSeconds": 10}), late)
    killed_when(runner, "worker-1", lambda: steps_of(tmp_path, 1) >= 5)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [("worker-1", True)]
    assert outcome.result["weights_sha256"] == undisturbed(mode).result["weights_sha256"]


LATE = 'if os.environ["PACELINE_INCARNATION"] != "0": time.sleep(14)  # as if its image were pulled\n'
WAITS = """
import os, time
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
died, ordinal = os.environ["SEEN"] + "-died", os.environ["PACELINE_ORDINAL"]
def die_awaiting_the_answer(channel, *kinds, expect=Channel.expect, **options):
    if FrameKind.WAITING in kinds:
        open(died, "w").close()
        os.kill(os.getpid(), 9)
    return expect(channel, *kinds, **options)
def meet(self, native, ask=RendezvousStore.meet):
    if ordinal == "1" and "DIES" in os.environ and not os.path.exists(died): Channel.expect = die_awaiting_the_answer
    ask(self, native)
RendezvousStore.meet = meet
while ordinal == "2" and "DIES" in os.environ and not os.path.exists(died): time.sleep(0.05)
while ordinal == "1" and not os.path.exists(os.environ["SEEN"] + "-released"): time.sleep(0.05)
if "GATHERS" in os.environ: paceline.mean(1.0)
"""
COME = edited(SCRIPT, {"model, optimizer = paceline": WAITS + "model, optimizer = paceline"}, count=1)


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.parametrize(
    ("mode", "variables"),
    [*((mode, variables) for mode in MODES for variables in ({}, {"GATHERS": "1"})), ("AllReduce", {"DIES": "1"})],
)
def test_worker_killed_during_startup_is_replaced_alone(
    tmp_path: Path, reference: Reference, mode: str, variables: dict[str, str]
) -> None:
    workers = 3 if "DIES" in variables else 2  # Worker 1 dies while it waits for a third worker.
    expected = reference(asked(mode, 3, 1000), SCRIPT) if workers == 3 else to_the_end(reference, mode)
    runner = started(tmp_path, asked(mode, workers, 1000), COME, **variables)
    if "DIES" not in variables:
        killed_when(runner, "worker-1", lambda: process_of(runner.pid, "worker-1") is not None)
    release(tmp_path)  # Until now, worker 1 could not join the others.
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [("worker-1", True)]
    assert outcome.result["weights_sha256"] == expected.result["weights_sha256"]


# It calls `joined()` when the worker has asked both servers to join, and waits for their answers.
AFTER_JOINING = """
import itertools
from paceline.base.transport.frames import FrameKind
from paceline.training.backends.parameter_server.client import shard_connection
asked_servers = itertools.count(1)
def await_answer(channel, *kinds, expect=shard_connection._expect):
    if FrameKind.APPLIED in kinds and next(asked_servers) == 2: joined()
    return expect(channel, *kinds)
shard_connection._expect = await_answer
"""
JOINS = (
    AFTER_JOINING
    + """
import os, time, torch, paceline
from torch import nn
ordinal, incarnation = os.environ["PACELINE_ORDINAL"], os.environ["PACELINE_INCARNATION"]
marker = os.environ["SEEN"] + "-joined-"
def joined():
    if ordinal == "0":
        open(marker + incarnation, "w").close()
        if "DIES" in os.environ and incarnation == "0": os.kill(os.getpid(), 9)
torch.manual_seed(int(ordinal))
model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 1))
while ordinal == "1" and not os.path.exists(marker + "1"): time.sleep(0.05)
model, optimizer = paceline.distribute(model, torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1))
for _ in range(5):
    model(torch.randn(8, 4)).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
print("frozen", model[0].weight.sum().item())
"""
)


@pytest.mark.slow
def test_frozen_weights_agree_after_early_rank_0_loss(tmp_path: Path) -> None:
    runner = started(tmp_path, asked("Asynchronous", 2, 1000), JOINS, DIES="1")
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [("worker-0", True)]
    assert len(set(re.findall(r"frozen \S+", outcome.output))) == 1, outcome.output
    assert outcome.result["weights_sha256"]


WAITS_FOR_OTHERS = edited(
    SCRIPT,
    {
        "model, optimizer = paceline": (
            AFTER_JOINING
            + """
died, ordinal = os.environ["SEEN"] + "-died", os.environ["PACELINE_ORDINAL"]
def joined():
    if ordinal == "1" and not os.path.exists(died):
        open(died, "w").close()
        os.kill(os.getpid(), 9)
while ordinal == "2" and not os.path.exists(died): time.sleep(0.05)
model, optimizer = paceline"""
        )
    },
    count=1,
)


@pytest.mark.slow
def test_worker_killed_awaiting_peers_is_replaced_alone(tmp_path: Path, undisturbed: Callable[[str], Outcome]) -> None:
    outcome = ended(started(tmp_path, asked("Synchronous", 3, 1000), WAITS_FOR_OTHERS), tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [("worker-1", True)]
    assert outcome.result["weights_sha256"] == undisturbed("Synchronous").result["weights_sha256"]


@pytest.mark.slow
def test_interrupt_during_join_exits_cleanly(tmp_path: Path) -> None:
    runner = started(tmp_path, asked("Asynchronous", 2, 1000), JOINS)
    eventually((tmp_path / "seen-joined-0").exists)
    runner.send_signal(signal.SIGINT)
    outcome = ended(runner, tmp_path)
    assert (outcome.code, outcome.result["result"]) == (130, "Interrupted"), outcome.output
    assert "Traceback" not in outcome.output


NOT_IN_A_RING = ("an optimizer that calls a closure",)
PLACES = ("drawn 7", "backward 6", "stepped 8", "drawn 1")
CASES = [(mode, script, place) for mode in MODES for script in SCRIPTS for place in PLACES]
if "PACELINE_KILL_STEPS" not in os.environ:  # `make sweep` has all
    CASES = [(mode, "plain", place) for number, mode in enumerate(MODES) for place in PLACES[number % 2 :: 2]]
    CASES += [(MODES[0], s, PLACES[(n + 1) % 4]) for n, s in enumerate(SCRIPTS) if n and n % 2 == 0]


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.parametrize(("mode", "script", "place"), CASES)
def test_varied_scripts_recover_exactly_from_worker_loss(
    tmp_path: Path, reference: Reference, mode: str, script: str, place: str
) -> None:
    text, alone = SCRIPTS[script]
    victim = str(CASES.index((mode, script, place)) % 2)
    if "not finite" in script:  # The script counts worker 0's steps, and a replacement would restart the count.
        victim = "1"
    undisturbed = reference(asked(mode, 2, 3), text, DIES="", VICTIM=victim)
    outcome = ended(started(tmp_path, asked(mode, 2, 3), text, DIES=place, VICTIM=victim), tmp_path)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    restarts = [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]]
    if script == "plain" and not place.endswith(" 1"):  # Waiting for a replacement is not blamed on a straggler.
        assert outcome.result["verdict"] is None
        assert outcome.result["goodput"]["lost"]["restart"] > 0.5
    waits = mode == "AllReduce" and script == "a mean over all workers"  # No replacement can join during a collective.
    between_steps = (script == "two models by turns" or waits) and place.startswith("stepped")
    changed_buffers = script == "weights that are loaded after distribute" and place == "drawn 1"
    if between_steps or (mode == "AllReduce" and (script in NOT_IN_A_RING or changed_buffers)):
        assert not restarts[-1][1]  # It ends in a full restart.
        return
    if mode == "Synchronous" and place == "drawn 1":  # The worker made no step, so its replacement starts fresh.
        alone = True
    assert restarts == [(f"worker-{victim}", alone)]
