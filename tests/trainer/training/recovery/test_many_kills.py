"""Trainings survive repeated kills, in their first steps and at random times."""

import csv
import os
import random
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.support.runs import Outcome, eventually, manifest
from tests.support.seeds import chosen_seed
from tests.support.trainer import min_replicas, ring_min_replicas
from tests.support.trainer.restarts import ended, process_of, started, steps_of

IN_STEPS, AT_RANDOM = map(int, os.environ.get("PACELINE_KILLS", "1,1").split(","))  # `make sweep` has more
LONGEST_SECONDS = 4.0  # Between two random kills; a new process starts in about half of it.
STEPS_EACH, EPOCH = 25, 6  # steps for each kill, and in an epoch
SCRIPT = f"""
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randn({EPOCH * 30}, 8), torch.randn({EPOCH * 30}, 1))
model = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.Dropout(0.3), nn.ReLU(), nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.CyclicLR(optimizer, 0.001, 0.01, 50, cycle_momentum=False)
model, optimizer = paceline.distribute(model, optimizer)
torch.manual_seed(100 + paceline.rank())
paceline.state(schedule=schedule)
seen = open(f"{{os.environ['SEEN']}}-{{paceline.rank()}}", "a")
for epoch in range(int(os.environ["EPOCHS"])):
    for x, y in paceline.shard(torch.utils.data.DataLoader(data, batch_size=10, shuffle=True)):
        time.sleep(0 if os.path.exists(os.environ["SEEN"] + "-enough") else 0.05)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        schedule.step()
        paceline.report(loss=loss.item())
        print(epoch, file=seen, flush=True)
"""
LIMIT = 100 + 4 * (IN_STEPS + AT_RANDOM)  # seconds for the steps that are left
EPOCHS = str(-(-STEPS_EACH * (IN_STEPS + AT_RANDOM) // EPOCH))
WORKERS = tuple(f"worker-{rank}" for rank in range(3))


def training_manifest(mode: str) -> dict[str, Any]:
    document = manifest(["python", "train.py"], mode, workers=3, servers=2, checkpoint={"everySteps": 10})
    document["spec"]["runPolicy"] = {"backoffLimit": 10_000}
    return document


def kill_repeatedly(runner: subprocess.Popen[str], folder: Path, victims: tuple[str, ...], rng: random.Random) -> int:
    """Kill random victims in turn, and return the number of kills before the training ended.

    Every other random kill first waits for a step, so that the training progresses even if processes start slowly.
    """
    for number in range(IN_STEPS + AT_RANDOM):
        if number < IN_STEPS or number % 2:
            steps_before = steps_of(folder)
            eventually(lambda: steps_of(folder) > steps_before or runner.poll() is not None)  # noqa: B023
        if number >= IN_STEPS:
            time.sleep(rng.uniform(0, LONGEST_SECONDS))  # The delay is the random input.
        name = rng.choice(victims)
        while (pid := process_of(runner.pid, name)) is None:
            if runner.poll() is not None:
                return number
            time.sleep(0.05)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return IN_STEPS + AT_RANDOM


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], dict[str, Any]]:
    """Return a function that returns a mode's undisturbed result."""

    @cache
    def of_mode(mode: str) -> dict[str, Any]:
        where = tmp_path_factory.mktemp(mode)
        (where / "seen-enough").touch()
        return ended(started(where, training_manifest(mode), SCRIPT, EPOCHS=EPOCHS), where, LIMIT).result

    return of_mode


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(300 + 25 * (IN_STEPS + AT_RANDOM))
@pytest.mark.parametrize(
    ("mode", "victims"),
    [
        ("Synchronous", WORKERS),
        ("Synchronous", ("ps-0", "ps-1")),
        ("AllReduce", (*WORKERS, "coordinator-0")),
        ("Asynchronous", WORKERS),
    ],
)
@pytest.mark.sweep_except("AllReduce-victims2")
def test_training_survives_repeated_kills(
    tmp_path: Path, undisturbed: Callable[[str], dict[str, Any]], mode: str, victims: tuple[str, ...]
) -> None:
    seed = chosen_seed()
    runner = started(tmp_path, training_manifest(mode), SCRIPT, EPOCHS=EPOCHS)
    try:
        count = kill_repeatedly(runner, tmp_path, victims, random.Random(seed))
        print(f"PACELINE_SEED={seed}: {count} kills")
        (tmp_path / "seen-enough").touch()
    finally:
        outcome = ended(runner, tmp_path, LIMIT)
    assert outcome.code == 0, outcome.output
    assert count > 0
    if mode == "Asynchronous":
        each_gradient_once(outcome)
        return
    expected = undisturbed(mode)
    assert (outcome.result["version"], outcome.result["weights_sha256"]) == (
        expected["version"],
        expected["weights_sha256"],
    )


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(300 + 25 * (IN_STEPS + AT_RANDOM))
def test_ring_with_min_replicas_survives_repeated_kills(tmp_path: Path) -> None:
    """One worker is spared, because losing all at once would cause a full restart."""
    seed = chosen_seed()
    rng, manifest = random.Random(seed), ring_min_replicas.asked()
    manifest["spec"]["runPolicy"] = {"backoffLimit": 10_000}
    victims = ("coordinator-0", *rng.sample(WORKERS, 2))
    runner = started(tmp_path, manifest, ring_min_replicas.SCRIPT)
    try:
        count = kill_repeatedly(runner, tmp_path, victims, rng)
        print(f"PACELINE_SEED={seed}: {count} kills")
        ring_min_replicas.finish_soon(tmp_path)
    finally:
        outcome = ended(runner, tmp_path, LIMIT)
    assert outcome.code == 0, outcome.output
    assert count == IN_STEPS + AT_RANDOM
    assert all(restart["alone"] for restart in outcome.result["restarts"]), outcome.output
    spared = [rank for rank, name in enumerate(WORKERS) if name not in victims]
    ring_min_replicas.each_sample_once(tmp_path, spared)


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(300 + 25 * (IN_STEPS + AT_RANDOM))
def test_synchronous_with_min_replicas_survives_repeated_kills(tmp_path: Path) -> None:
    seed, epochs = chosen_seed(), 5 + 4 * (IN_STEPS + AT_RANDOM)
    manifest = min_replicas.asked()
    manifest["spec"]["runPolicy"] = {"backoffLimit": 10_000}
    runner = started(tmp_path, manifest, min_replicas.SCRIPT, EPOCHS=str(epochs))
    try:
        count = kill_repeatedly(runner, tmp_path, WORKERS, random.Random(seed))
        print(f"PACELINE_SEED={seed}: {count} kills")
        (tmp_path / "seen-enough").touch()
    finally:
        outcome = ended(runner, tmp_path, LIMIT)
    assert outcome.code == 0, outcome.output
    assert count > 0
    assert all(restart["alone"] for restart in outcome.result["restarts"]), outcome.output
    min_replicas.every_sample_once(tmp_path, min_replicas.applied(tmp_path / "run"), epochs)


def each_gradient_once(outcome: Outcome) -> None:
    """Check that each update applied one gradient, and that no worker made a step twice."""
    with (outcome.folder / "steps.csv").open() as file:
        rows = list(csv.DictReader(file))
    versions = [int(row["version"]) for row in rows if row["accepted"] == "True"]
    for worker in range(len(WORKERS)):
        steps = [int(row["step"]) for row in rows if row["worker"] == str(worker)]
        assert len(steps) == len(set(steps)), f"worker-{worker} made a step twice"
    assert len(versions) == len(set(versions)) <= outcome.result["version"]
    assert sum(worker["applied"] for worker in outcome.result["workers"]) == outcome.result["version"]
