"""Connections are cut at random, between shards too, including in steps longer than every grace period.

`make sweep` runs PACELINE_CUT_RUNS=1000 cases; otherwise a sample runs.
"""

import csv
import os
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from threading import Event

import pytest
import torch
from safetensors.torch import load_file

from paceline.base.transport import retries
from paceline.diagnosis.analysis import step_log
from paceline.training.backends.parameter_server.server.incoming_push import IncomingPush
from paceline.training.backends.parameter_server.server.sequencer import arrivals_file
from paceline.training.control.client import PERIOD_SECONDS
from paceline.training.model import merged_weights, weight_files
from paceline_core.knobs import Knobs
from paceline_core.lifecycle.launch import Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.strategies import STRATEGIES
from tests.support.inprocess import Cutting, Served, equal, launch
from tests.support.seeds import chosen_seed
from tests.support.sessions import new_session

RUNS = int(os.environ.get("PACELINE_CUT_RUNS", "12"))
SEED = chosen_seed()
STEPS = 25
GRACE = 1.0  # every grace of the product, shortened
LONG_STEP = 1.5 * GRACE
MAX_BYTES = 15_000  # before a cut


@dataclass(frozen=True)
class Case:
    """One training."""

    strategy: str
    workers: int
    shards: int
    connections: int
    clipped: bool = False  # norms go between shards

    def options(self) -> dict[str, object]:
        gradients = {"connections": self.connections} | ({"maxNorm": 0.5} if self.clipped else {})
        return {
            "strategy": self.strategy,
            "workers": self.workers,
            "shards": self.shards,
            "gradients": gradients,
            "timeouts": Timeouts(worker_grace=GRACE, retry=GRACE),
        }

    def knobs(self) -> Knobs:
        return launch(Role.SERVER, **self.options()).spec.knobs  # type: ignore[arg-type]


@dataclass
class TrainingResult:
    """The outcome of one training."""

    weights: list[dict[str, torch.Tensor]]  # of each worker
    saved: dict[str, torch.Tensor]
    orders: list[list[list[str]]]  # of each shard, line by line
    accounts: list[tuple[int, int]]  # of each worker: gradients applied and rejected
    told: list[list[str]]  # the log of steps


class Script:
    """A worker's training script, with its own data."""

    def __init__(self, rank: int) -> None:
        torch.manual_seed(1)
        self.rank = rank
        self.model = torch.nn.Sequential(torch.nn.Linear(40, 60), torch.nn.BatchNorm1d(60), torch.nn.Linear(60, 3))
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)

    def run(self, addresses: str, options: dict[str, object], long_steps: frozenset[int]) -> dict[str, torch.Tensor]:
        here = launch(Role.WORKER, addresses, ordinal=self.rank, **options)  # type: ignore[arg-type]
        session = new_session(here)
        session.add(self.model, self.optimizer)
        x = torch.arange(160, dtype=torch.float32).reshape(4, 40) / 50
        for step in range(STEPS):
            if step in long_steps:
                Event().wait(LONG_STEP)
            self.optimizer.zero_grad()
            self.model((x + step + self.rank).sin()).pow(3).mean().backward()
            self.optimizer.step()
        session.leave()
        return {name: tensor.clone() for name, tensor in self.model.state_dict().items()}


def trained(case: Case, output: Path, rng: random.Random | None = None, cuts: int = 0) -> tuple[TrainingResult, int]:
    """Train through relays that cut connections; return the result and the number of cuts."""
    output.mkdir()
    relays: list[Cutting] = []
    long_steps = frozenset(rng.sample(range(1, STEPS), rng.randrange(3))) if rng else frozenset[int]()
    longest = LONG_STEP if long_steps else LONG_STEP / 50

    def address(server: Served) -> str:
        if rng is None:
            return server.address
        relays.append(Cutting(server.address, random.Random(rng.random()), cuts, MAX_BYTES, longest))
        return relays[-1].address

    options = case.options()
    servers = [Served(output, **options)]
    addresses = [address(servers[0])]
    try:
        for ordinal in range(1, case.shards):
            servers.append(Served(output, addresses=addresses[0], ordinal=ordinal, **options))
            addresses.append(address(servers[-1]))
        scripts = [Script(rank) for rank in range(case.workers)]
        with ThreadPoolExecutor(case.workers) as pool:
            waits = [pool.submit(s.run, ",".join(addresses), options, long_steps) for s in scripts]
        found = [wait.result() for wait in waits]
        for server in servers:
            server.thread.join(30)
            assert not server.thread.is_alive(), "it ends by itself"
            assert server.error is None
            assert server.service.membership.lost == set(), "nobody is retired"
    finally:
        for server in servers:
            server.stop()
        for relay in relays:
            relay.close()
    status = servers[0].service.statistics
    accounts = [(w.applied, w.rejected.total()) for _, w in sorted(status.workers.items())]
    orders = [lines(output / arrivals_file(ordinal)) for ordinal in range(case.shards)]
    return TrainingResult(found, merged(output), orders, accounts, lines(output / step_log.FILE)[1:]), sum(
        r.done for r in relays
    )


def lines(path: Path) -> list[list[str]]:
    with path.open(newline="") as file:
        return list(csv.reader(file))


def merged(output: Path) -> dict[str, torch.Tensor]:
    merged_weights.merge(output)
    return load_file(output / weight_files.file(0))


@cache
def undisturbed(case: Case, folder: Path) -> TrainingResult:
    return trained(case, folder / str(abs(hash(case))))[0]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("undisturbed")


@pytest.fixture(autouse=True)
def frequent_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    for level in PERIOD_SECONDS:
        monkeypatch.setitem(PERIOD_SECONDS, level, GRACE / 10)


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the backoff as much as the retry timeout. Otherwise six cuts in a row would use that up."""
    for name in ("FIRST_PAUSE_SECONDS", "LONGEST_PAUSE_SECONDS", "STABLE_SECONDS"):
        monkeypatch.setattr(retries, name, getattr(retries, name) * GRACE / Timeouts().retry)


def a_case(rng: random.Random) -> Case:
    return Case(
        rng.choice(list(STRATEGIES)),
        rng.choice([2, 2, 3]),
        rng.choice([1, 2, 2, 3]),
        rng.choice([1, 2, 3]),
        clipped=rng.random() < 0.3,
    )


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.parametrize("number", range(RUNS))
@pytest.mark.sweep_except("0", "2", "4")
def test_cut_connections_change_nothing(number: int, tmp_path: Path, folder: Path) -> None:
    seed = SEED + number
    rng = random.Random(seed)
    case = a_case(rng)
    print(f"seed {seed}: PACELINE_SEED={seed} PACELINE_CUT_RUNS=1 repeats {case}")
    found, cuts = trained(case, tmp_path / "run", rng, cuts=rng.randrange(4, 12))
    assert cuts, "nothing was cut"
    check(case, found, folder)


def check(case: Case, found: TrainingResult, folder: Path) -> None:
    assert all(order == found.orders[0] for order in found.orders), "every shard follows the same order"
    handled = Counter((row[2], row[4]) for row in found.orders[0][1:] if row[0] in ("apply", "reject"))
    expected_steps = {(str(rank), str(step)) for rank in range(case.workers) for step in range(1, STEPS + 1)}
    assert handled == Counter(expected_steps), "each gradient is applied or rejected once"
    assert Counter((row[0], row[1]) for row in found.told) == Counter(expected_steps), "each step is told once"
    assert [sum(account) for account in found.accounts] == [STEPS] * case.workers
    if not case.knobs().order_matters:
        assert equal(found.saved, undisturbed(case, folder).saved), "bit for bit"
        assert all(map(equal, found.weights, undisturbed(case, folder).weights))


def test_push_is_incomplete_while_being_resent() -> None:
    incoming, key = IncomingPush(buckets=2, connections=2), (0, 1)
    assert incoming.wants(key)
    incoming.received(0)
    assert not incoming.commit(key, 0)
    incoming.restart(0)
    incoming.received(1)
    assert not incoming.commit(key, 1), "the first connection broke, and is sending its buckets again"
    assert incoming.commit(key, 0)
