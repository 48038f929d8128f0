"""After a server is lost, the others agree on a version that includes every update that a worker has seen."""

import os
import random

import pytest

from paceline.base.transport.messages import parse, plain
from paceline.training.backends.parameter_server.replication.agreement import (
    Reached,
    agreed,
    check_whole_rounds,
    newest,
)
from paceline_core.errors import PeerLost
from tests.support.seeds import chosen_seed

SWEEP = int(os.environ.get("PACELINE_SWEEP", "2000"))


class Shard:
    """A model of one server's shard and its replica on the next server."""

    def __init__(self) -> None:
        self.version = self.prepared = self.copied = 0

    @property
    def reached(self) -> Reached:
        return Reached(self.version, max(self.version, self.prepared))


def step(shards: list[Shard], ordered: list[int], known: list[int], rng: random.Random) -> None:
    """Make one random, permitted transition: order, prepare, replicate or apply an update."""
    number = rng.randrange(len(shards))
    shard = shards[number]
    match rng.randrange(5):
        case 0 if number == 0 and shard.version == ordered[0] and all(s.version == shard.version for s in shards):
            ordered[0] += 1  # a round is complete: every worker has seen the version before
        case 1:
            ordered[number] = ordered[0]
        case 2 if shard.prepared < ordered[number]:
            shard.prepared += 1
        case 3 if shard.copied < shard.prepared:
            shard.copied += 1
        case 4:
            if number == 0 and all(s.copied == ordered[0] for s in shards):
                known[0] = ordered[0]
            known[number] = known[0]
            if shard.version < known[number]:
                shard.version += 1


def test_server_loss_costs_at_most_pending_update() -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    rng = random.Random(seed)
    for _ in range(SWEEP):
        count = rng.randrange(2, 6)
        shards, ordered, known = [Shard() for _ in range(count)], [0] * count, [0] * count
        for _ in range(rng.randrange(300)):
            step(shards, ordered, known, rng)
        lost = rng.randrange(count)
        copy = Reached(max(0, shards[lost].copied - 1), shards[lost].copied)
        left = [{0: shard.reached} for number, shard in enumerate(shards) if number != lost]
        found = agreed([*left, {0: copy}])[0]
        assert found >= max(shard.version for shard in shards), "also the lost one may have answered workers"
        assert found >= ordered[0] - 1, "only the update under way may be lost"


@pytest.mark.parametrize(
    ("shards", "message"),
    [
        ([{0: Reached(5, 5)}, {0: Reached(4, 4)}], "model 1 is at different versions"),
        ([{0: Reached(5, 5)}, {}], "the training had not started on all"),
    ],
)
def test_inconsistent_shard_versions_are_refused(shards: list[dict[int, Reached]], message: str) -> None:
    with pytest.raises(PeerLost, match=message):
        agreed(shards)


def test_versions_are_agreed_per_model() -> None:
    shards = [{0: Reached(5, 6), 1: Reached(3, 3)}, {0: Reached(5, 5), 1: Reached(3, 4)}]
    assert agreed([parse(plain(one), dict[int, Reached]) for one in shards]) == {0: 5, 1: 3}


def test_newest_step_sums_versions_of_all_models() -> None:
    assert newest([{0: Reached(5, 6)}, {0: Reached(5, 5), 1: Reached(2, 2)}, {}]) == 8
    assert newest([{}]) == 0


def test_replay_requires_whole_optimizer_rounds() -> None:
    check_whole_rounds([7, 7], [[5, 5], [7, 7]])
    with pytest.raises(PeerLost, match="between two optimizers' updates"):
        check_whole_rounds([7, 6], [[5, 5]])
    with pytest.raises(PeerLost):
        check_whole_rounds([4], [[5]])
