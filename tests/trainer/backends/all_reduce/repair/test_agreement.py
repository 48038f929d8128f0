"""What the workers of a broken ring agree on: a model of rings that break at any moment, and who is given what then."""

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from paceline.backends.all_reduce.repair.agreement import Agreement, Content, Handover, Position, Resharding, Shares
from tests.support.seeds import chosen_seed

WELL = Position(updates=[4], passes=[4], holds=[True], exchanges=[4], ask_after=9, digests={})
IN_THE_NEXT = replace(WELL, passes=[5], exchanges=[5], updates=[5])  # one step further


def test_whoever_waits_in_the_same_step_makes_it_again() -> None:
    agreement = Agreement({0: WELL, 1: None, 2: WELL})
    assert agreement.obstacle() is None
    assert (agreement.updates(0), agreement.passes(0), agreement.exchanges(0)) == (4, 4, 4)
    assert agreement.handovers(0) == [
        Handover(Content.MODEL, 0, 1),
        Handover(Content.BUFFERS, 0, 1),
        Handover(Content.MEANS, 0, 1),
    ]


def test_whoever_is_a_step_behind_takes_what_came_of_it() -> None:
    agreement = Agreement({0: WELL, 1: IN_THE_NEXT, 2: None})
    assert agreement.obstacle() is None
    assert (agreement.updates(0), agreement.passes(0), agreement.exchanges(0)) == (5, 5, 5)
    assert agreement.handovers(0) == [
        Handover(Content.BUFFERS, 1, 0), Handover(Content.MEANS, 1, 0),
        Handover(Content.MODEL, 1, 2), Handover(Content.BUFFERS, 1, 2), Handover(Content.MEANS, 1, 2),
    ]  # fmt: skip


def test_a_ring_of_which_nobody_was_lost_gives_nothing() -> None:
    assert Agreement({0: WELL, 1: WELL}).handovers(0) == []


def test_before_the_first_reduction_nobody_needs_means() -> None:
    begins = Position([0], [0], [False], [0], 1, {})
    agreement = Agreement({0: begins, 1: None})
    assert agreement.obstacle() is None
    assert [handover.what for handover in agreement.handovers(0)] == [Content.MODEL, Content.BUFFERS]


UNDER_WAY = replace(
    WELL, shares=Shares(True, members=[0, 1, 2], counted=6, under_way=True, lost=[])
)  # the seventh batch


def test_data_is_divided_anew_once_the_step_that_broke_is_made() -> None:
    alone = Agreement({0: UNDER_WAY, 2: UNDER_WAY}).resharding()
    assert alone == Resharding(after=5, members=[0, 2], between=[0, 1, 2], lost={1: 6})
    joined = replace(WELL, shares=Shares(True, [0, 2], 3, True, []))
    assert Agreement({0: joined, 1: None, 2: joined}).resharding() == Resharding(5, [0, 1, 2], [0, 2], {})
    replaced = Agreement({0: UNDER_WAY, 1: None, 2: UNDER_WAY}).resharding()
    assert replaced == Resharding(5, [0, 1, 2], [0, 1, 2], {1: 6}), "who comes goes on from another's place"


def test_who_has_the_next_batch_already_keeps_it() -> None:
    made = replace(IN_THE_NEXT, shares=Shares(True, [0, 1, 2], 7, True, []))
    assert Agreement({0: UNDER_WAY, 1: made}).resharding() == Resharding(6, [0, 1], [0, 1, 2], {2: 7})
    ended = replace(IN_THE_NEXT, shares=Shares(True, [0, 1, 2], 7, False, []))
    assert Agreement({0: UNDER_WAY, 1: ended}).resharding() == Resharding(5, [0, 1], [0, 1, 2], {2: 7})


def test_who_was_lost_before_that_stays_so() -> None:
    twice = replace(WELL, shares=Shares(True, [0, 1, 2, 3], 6, True, [(1, 5)]))
    assert Agreement({0: twice, 1: twice, 3: twice}).resharding() == Resharding(
        5, [0, 1, 3], [0, 1, 2, 3], {1: 5, 2: 6}
    )


def test_data_stays_divided_where_it_cannot_be_or_need_not_be() -> None:
    cannot = replace(WELL, shares=Shares(False, [0, 1, 2], 0, False, []))
    replaced = Agreement({0: cannot, 1: None, 2: cannot})
    assert (replaced.resharding(), replaced.obstacle()) == (None, None), "who comes goes on where the lost one was"
    without = replace(cannot, shares=Shares(False, [0, 2], 0, False, []))
    assert "cannot be resharded" in (Agreement({0: without, 1: None, 2: without}).obstacle() or "")
    assert Agreement({0: UNDER_WAY, 1: UNDER_WAY, 2: UNDER_WAY}).resharding() is None


@pytest.mark.parametrize(
    ("members", "why"),
    [
        ({0: None, 1: None}, "no worker is left"),
        ({0: replace(WELL, obstacle="it is so"), 1: None}, "it is so"),
        ({0: WELL, 1: replace(WELL, updates=[4, 4])}, "different numbers of calls"),
        ({0: replace(WELL, holds=[False]), 1: None}, "no worker still has the mean gradients"),
        ({0: WELL, 1: replace(WELL, passes=[6]), 2: None}, "more than a step behind"),
        ({0: WELL, 1: replace(WELL, updates=[6]), 2: None}, "more than a step behind"),
    ],
)
def test_what_nobody_can_repeat_is_said(members: dict[int, Position | None], why: str) -> None:
    assert why in (Agreement(members).obstacle() or "")


def position(events: Sequence[tuple[str, int]], pairs: int, done: int, ahead: bool, first_is_lost: bool) -> Position:
    """After so many events; who is ahead had all of the broken one, and goes on to the next that needs the others."""
    if ahead:
        done += 1
        while events[done][0] == "step" or (events[done][0] == "exchange" and not first_is_lost):
            done += 1
    count = {kind: [0] * pairs for kind in ("pass", "exchange", "step")}
    for what, pair in events[:done]:
        count[what][pair] += 1
    return Position(count["step"], count["pass"], [n > 0 for n in count["pass"]], count["exchange"], done, {})


def test_every_break_leaves_all_at_the_same_place() -> None:
    """Steps of several pairs, each a reduction, an exchange and an update; each worker stops somewhere in it.

    Nobody completes a reduction that some worker has not come to, nor an exchange that worker 0 has not.
    """
    seed = chosen_seed()
    print(f"seed {seed}")
    chance = random.Random(seed)
    for _ in range(3000):
        world, pairs, steps = chance.randint(2, 5), chance.randint(1, 3), chance.randint(0, 3)
        events = [
            (what, pair) for _ in range(steps + 2) for pair in range(pairs) for what in ("pass", "exchange", "step")
        ]
        stopped = chance.randrange(len(events) - 3 * pairs)  # the event in which the ring breaks, for the slowest
        lost = set(chance.sample(range(world), chance.randint(0, world - 1)))
        members: dict[int, Position | None] = {}
        for worker in range(world):
            ahead = chance.random() < 0.5
            members[worker] = None if worker in lost else position(events, pairs, stopped, ahead, 0 in lost)
        agreement = Agreement(members)
        assert agreement.obstacle() is None, members
        for pair in range(pairs):
            has = {w: (it.passes[pair], it.exchanges[pair], it.updates[pair]) for w, it in members.items() if it}
            assert agreement.updates(pair) <= agreement.exchanges(pair) <= agreement.passes(pair)
            for handover in agreement.handovers(pair):
                assert handover.source in has
                assert handover.receiver != handover.source
                kind = {Content.MEANS: 0, Content.BUFFERS: 1, Content.MODEL: 2}[handover.what]
                reached = (agreement.passes(pair), agreement.exchanges(pair), agreement.updates(pair))[kind]
                assert has[handover.source][kind] == reached
            given = {(g.what, g.receiver) for g in agreement.handovers(pair)}
            for worker in range(world):
                mine = has.get(worker)
                assert (mine is None) == ((Content.MODEL, worker) in given)
                assert (mine is None or mine[1] < agreement.exchanges(pair)) == ((Content.BUFFERS, worker) in given)
                needs = agreement.passes(pair) > 0 and (mine is None or mine[0] < agreement.passes(pair))
                assert needs == ((Content.MEANS, worker) in given)
