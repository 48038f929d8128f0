"""Two faults at about the same moment, of any two processes of a run: a right result, or an end that can be gone on from.

What happens, to whom and when is drawn from a seed that is printed: a process is killed (SIGKILL), told to end (SIGTERM),
or stopped for a while (SIGSTOP), as one is whose machine swaps or whose disk does not answer; its connections are cut, or
silent for a while; its wall clock jumps; the disk under the checkpoints is full; a bit of the newest one flips, and all is
killed. tests/support/faults.py does it.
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

from paceline.checkpoint.storage import checkpoint_folder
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


def drawn(chance: random.Random, mode: str, weights: dict[str, int]) -> tuple[int, list[Fault]]:
    """The step at which two faults begin, and they."""
    faults = []
    for who in chance.sample(ROLES[mode], 2):
        (what,) = chance.choices(list(weights), list(weights.values()))
        after = chance.choice((0.0, chance.uniform(0, 0.2), chance.uniform(0, 4)))
        faults.append(Fault(what, "runner" if what == "flip" else who, after, chance.uniform(0.1, 3)))
    return chance.randrange(1, STEPS - 3), faults


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> Callable[[str], Outcome]:
    return lambda mode: reference(asked(mode, WORKERS, EVERY), SCRIPT)


def begun(here: Machine, name: str, *arguments: str) -> subprocess.Popen[str]:
    """A run on this machine."""
    told = environment() | {"SEEN": str(here.folder / "seen")} | here.variables()
    whole = here.inside(*command(here.folder / "training.yaml", here.folder / name, *arguments))
    with (here.folder / "output").open("w") as output:
        return subprocess.Popen(whole, cwd=here.folder, env=told, stdout=output, stderr=output, text=True)


def punished(here: Machine, mode: str, step: int, faults: list[Fault]) -> Outcome:
    """A run to which they happen."""
    asked_for = asked(mode, WORKERS, EVERY)
    asked_for["spec"]["checkpoint"]["to"] = str(here.disk)
    write(here.folder, SLOW, asked_for)
    runner = begun(here, "run")
    eventually(lambda: steps_of(here.folder) >= step or runner.poll() is not None)
    threads = [threading.Thread(target=fault.happen, args=(runner.pid, here)) for fault in faults]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    return ended(runner, here.folder)


def gone_on(here: Machine) -> Outcome:
    """What a user does whose run ended: the same, from its newest checkpoint if there is one."""
    saved = checkpoint_folder.complete(here.checkpoints)
    again = begun(here, "again", *(("--resume", str(here.disk / "test")) if saved else ()))
    return replace(ended(again, here.folder), folder=here.folder / "again")


def left_behind(folder: Path) -> list[str]:
    """Processes that still know this run's folder."""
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
def test_two_faults_at_once(tmp_path: Path, undisturbed: Callable[[str], Outcome], mode: str, as_root: bool) -> None:
    clock = clock_library(tmp_path) if as_root else None
    expected = undisturbed(mode).result
    seed = chosen_seed()
    for number in range(seed, seed + MOMENTS):
        folder = tmp_path / str(number)
        folder.mkdir()
        step, faults = drawn(random.Random(number), mode, kinds() if as_root else SIGNALS | FLIP)
        print(f"PACELINE_SEED={number}: in step {step} {faults}", flush=True)
        began = time.monotonic()
        with machine(folder, clock, isolated=as_root) as here:
            outcome = punished(here, mode, step, faults)
            if outcome.code != 0 and any(fault.who == "runner" for fault in faults):
                eventually(lambda: not left_behind(folder))  # noqa: B023 - of this round
                outcome = gone_on(here)
        print(f"  {time.monotonic() - began:.1f} s", flush=True)
        assert outcome.code == 0, outcome.output
        assert not left_behind(folder)
        if mode in EXACT:
            assert outcome.result["weights_sha256"] == expected["weights_sha256"], outcome.output
        else:  # a restart leaves out a step of each worker, at most
            restarts = len(outcome.result["restarts"]) + (outcome.folder.name == "again")
            assert outcome.result["version"] >= expected["version"] - WORKERS * restarts
            assert all(worker["state"] == "finished" for worker in outcome.result["workers"])
