"""Two simultaneous faults end in the right result or in a resumable state.

A printed seed selects the faults, their targets and their times. tests/support/faults.py injects them: SIGKILL,
SIGTERM, SIGSTOP, cut or silent connections, clock jumps, a full disk, or a flipped bit in the newest checkpoint.
"""

import os
import random
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import checkpoint_folder
from tests.support.faults import FLIP, SIGNALS, Fault, Machine, clock_library, kinds, machine
from tests.support.runs import Outcome, Reference, command, environment, eventually, write
from tests.support.seeds import chosen_seed
from tests.support.trainer.checkpoints import SCRIPT
from tests.support.trainer.replaced_worker import SLOW, STEPS, asked
from tests.support.trainer.restarts import ended, steps_of

MOMENTS = int(os.environ.get("PACELINE_PUNISH", "1"))  # pairs of faults in each mode; `make sweep` has more
WORKERS, EVERY = 3, 4
ROLES = {
    "Synchronous": ("worker-0", "worker-1", "worker-2", "ps-0", "ps-1", "runner"),
    "AllReduce": ("worker-0", "worker-1", "worker-2", "coordinator-0", "runner"),
    "Asynchronous": ("worker-0", "worker-1", "worker-2", "ps-0", "ps-1", "runner"),
}
EXACT = ("Synchronous", "AllReduce")


def random_faults(rng: random.Random, mode: str, weights: dict[str, int]) -> tuple[int, list[Fault]]:
    """Return a random step and two faults that start at it."""
    faults = []
    for who in rng.sample(ROLES[mode], 2):
        (what,) = rng.choices(list(weights), list(weights.values()))
        after = rng.choice((0.0, rng.uniform(0, 0.2), rng.uniform(0, 4)))
        faults.append(Fault(what, "runner" if what == "flip" else who, after, rng.uniform(0.1, 3)))
    return rng.randrange(1, STEPS - 3), faults


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> Callable[[str], Outcome]:
    return lambda mode: reference(asked(mode, WORKERS, 1000), SCRIPT)  # Shared with test_replaced_worker.py.


def start_run(here: Machine, name: str, *arguments: str) -> subprocess.Popen[str]:
    """Start a run on this machine."""
    variables = environment() | {"SEEN": str(here.folder / "seen")} | here.variables()
    words = here.inside(*command(here.folder / "training.yaml", here.folder / name, *arguments))
    with (here.folder / "output").open("w") as output:
        return subprocess.Popen(words, cwd=here.folder, env=variables, stdout=output, stderr=output, text=True)


def run_with_faults(here: Machine, mode: str, step: int, faults: list[Fault]) -> Outcome:
    """Run a training, inject the faults at `step`, and return its outcome."""
    document = asked(mode, WORKERS, EVERY)
    document["spec"]["checkpoint"]["to"] = str(here.disk)
    write(here.folder, SLOW, document)
    runner = start_run(here, "run")
    eventually(lambda: steps_of(here.folder) >= step or runner.poll() is not None)
    threads = [threading.Thread(target=fault.happen, args=(runner.pid, here)) for fault in faults]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    return ended(runner, here.folder)


def resume_run(here: Machine) -> Outcome:
    """Run the training again, from its newest checkpoint if there is one."""
    saved = checkpoint_folder.complete(here.checkpoints)
    again = start_run(here, "again", *(("--resume", str(here.disk / "test")) if saved else ()))
    return replace(ended(again, here.folder), folder=here.folder / "again")


def left_behind(folder: Path) -> list[str]:
    """Return the command lines of this run's remaining processes."""
    found = []
    for each in Path("/proc").iterdir():
        try:
            if each.name.isdigit() and f"SEEN={folder}/seen".encode() in (each / "environ").read_bytes():
                found.append((each / "cmdline").read_text().replace("\0", " "))
        except OSError:
            continue
    return found


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(120 + 250 * MOMENTS)
@pytest.mark.parametrize("mode", ROLES)
@pytest.mark.parametrize(
    "as_root",
    [False, pytest.param(True, marks=[pytest.mark.cluster, pytest.mark.sweep])],
    ids=["signals", "all faults"],
)
@pytest.mark.sweep_except("signals-Synchronous")
def test_training_recovers_from_two_simultaneous_faults(
    tmp_path: Path, undisturbed: Callable[[str], Outcome], mode: str, as_root: bool
) -> None:
    clock = clock_library(tmp_path) if as_root else None
    expected = undisturbed(mode).result
    seed = chosen_seed()
    for number in range(seed, seed + MOMENTS):
        folder = tmp_path / str(number)
        folder.mkdir()
        step, faults = random_faults(random.Random(number), mode, kinds() if as_root else SIGNALS | FLIP)
        print(f"PACELINE_SEED={number}: in step {step} {faults}", flush=True)
        began = time.monotonic()
        with machine(folder, clock, isolated=as_root) as here:
            outcome = run_with_faults(here, mode, step, faults)
            if outcome.code != 0 and any(fault.who == "runner" for fault in faults):
                eventually(lambda: not left_behind(folder))  # noqa: B023 - called within this iteration
                outcome = resume_run(here)
        print(f"  {time.monotonic() - began:.1f} s", flush=True)
        assert outcome.code == 0, outcome.output
        assert not left_behind(folder)
        if mode in EXACT:
            assert outcome.result["weights_sha256"] == expected["weights_sha256"], outcome.output
        else:  # A restart skips at most one step per worker.
            restarts = len(outcome.result["restarts"]) + (outcome.folder.name == "again")
            assert outcome.result["version"] >= expected["version"] - WORKERS * restarts
            assert all(worker["state"] == "finished" for worker in outcome.result["workers"])
