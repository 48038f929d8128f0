"""Up to which version shards can be brought once a server is lost: whatever had been told when, nothing seen is lost."""

import os
import random

import pytest

from paceline.backends.parameter_server.replication.agreement import (
    Reached,
    agreed,
    check_whole_rounds,
    from_wire,
    newest,
    to_wire,
)
from paceline_core.errors import PeerLost
from tests.support.seeds import chosen_seed

SWEEP = int(os.environ.get("PACELINE_SWEEP", "2000"))


class Shard:
    """One server's shard and the copy that the next one holds, as the rules of decision 0013 have them."""

    def __init__(self) -> None:
        self.version = self.prepared = self.copied = 0

    @property
    def reached(self) -> Reached:
        return Reached(self.version, max(self.version, self.prepared))


def step(shards: list[Shard], ordered: list[int], known: list[int], chance: random.Random) -> None:
    """Something that one server does next, if it may: prepare what was ordered, give it on, or carry it out."""
    number = chance.randrange(len(shards))
    it = shards[number]
    match chance.randrange(5):
        case 0 if number == 0 and it.version == ordered[0] and all(s.version == it.version for s in shards):
            ordered[0] += 1  # a round is complete: every worker has seen the version before
        case 1:
            ordered[number] = ordered[0]
        case 2 if it.prepared < ordered[number]:
            it.prepared += 1
        case 3 if it.copied < it.prepared:
            it.copied += 1
        case 4:
            if number == 0 and all(s.copied == ordered[0] for s in shards):
                known[0] = ordered[0]
            known[number] = known[0]
            if it.version < known[number]:
                it.version += 1


def test_whenever_a_server_is_lost_the_others_agree_on_the_newest_version_or_the_one_under_way() -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    chance = random.Random(seed)
    for _ in range(SWEEP):
        count = chance.randrange(2, 6)
        shards, ordered, known = [Shard() for _ in range(count)], [0] * count, [0] * count
        for _ in range(chance.randrange(300)):
            step(shards, ordered, known, chance)
        lost = chance.randrange(count)
        copy = Reached(max(0, shards[lost].copied - 1), shards[lost].copied)
        left = [{0: it.reached} for number, it in enumerate(shards) if number != lost]
        found = agreed([*left, {0: copy}])[0]
        assert found >= max(it.version for it in shards), "also the lost one may have answered workers"
        assert found >= ordered[0] - 1, "only the update under way may be lost"


@pytest.mark.parametrize(
    ("shards", "message"),
    [
        ([{0: Reached(5, 5)}, {0: Reached(4, 4)}], "model 1 is at different versions"),
        ([{0: Reached(5, 5)}, {}], "the training had not started on all"),
    ],
)
def test_what_cannot_be_is_said(shards: list[dict[int, Reached]], message: str) -> None:
    with pytest.raises(PeerLost, match=message):
        agreed(shards)


def test_each_model_has_versions_of_its_own_and_they_come_over_the_wire() -> None:
    shards = [{0: Reached(5, 6), 1: Reached(3, 3)}, {0: Reached(5, 5), 1: Reached(3, 4)}]
    assert agreed([from_wire(to_wire(one)) for one in shards]) == {0: 5, 1: 3}


def test_nothing_is_lost_where_nothing_was_made_since_the_beginning() -> None:
    assert newest([{0: Reached(5, 6)}, {0: Reached(5, 5), 1: Reached(2, 2)}, {}]) == 8
    assert newest([{}]) == 0


def test_workers_repeat_whole_rounds_of_their_optimizers() -> None:
    check_whole_rounds([7, 7], [[5, 5], [7, 7]])
    with pytest.raises(PeerLost, match="between two optimizers' updates"):
        check_whole_rounds([7, 6], [[5, 5]])
    with pytest.raises(PeerLost):
        check_whole_rounds([4], [[5]])
