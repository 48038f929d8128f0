"""The workers of a broken ring agree on a common position and on which state to hand over."""

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from paceline.training.backends.all_reduce.repair.agreement import (
    Handover,
    HandoverKind,
    Position,
    RepairPlan,
    Resharding,
    Shares,
)
from tests.support.seeds import chosen_seed

WELL = Position(updates=[4], passes=[4], holds=[True], exchanges=[4], ask_after=9)
IN_THE_NEXT = replace(WELL, passes=[5], exchanges=[5], updates=[5])  # one step further


def test_workers_in_the_same_step_retry_the_step() -> None:
    agreement = RepairPlan({0: WELL, 1: None, 2: WELL})
    assert agreement.obstacle() is None
    assert (agreement.updates(0), agreement.passes(0), agreement.exchanges(0)) == (4, 4, 4)
    assert agreement.handovers(0) == [
        Handover(HandoverKind.MODEL, 0, 1),
        Handover(HandoverKind.BUFFERS, 0, 1),
        Handover(HandoverKind.MEANS, 0, 1),
    ]


def test_lagging_worker_receives_the_step_results() -> None:
    agreement = RepairPlan({0: WELL, 1: IN_THE_NEXT, 2: None})
    assert agreement.obstacle() is None
    assert (agreement.updates(0), agreement.passes(0), agreement.exchanges(0)) == (5, 5, 5)
    assert agreement.handovers(0) == [
        Handover(HandoverKind.BUFFERS, 1, 0),
        Handover(HandoverKind.MEANS, 1, 0),
        Handover(HandoverKind.MODEL, 1, 2),
        Handover(HandoverKind.BUFFERS, 1, 2),
        Handover(HandoverKind.MEANS, 1, 2),
    ]


def test_intact_ring_needs_no_handovers() -> None:
    assert RepairPlan({0: WELL, 1: WELL}).handovers(0) == []


def test_no_gradient_handover_before_first_reduction() -> None:
    begins = Position([0], [0], [False], [0], 1)
    agreement = RepairPlan({0: begins, 1: None})
    assert agreement.obstacle() is None
    assert [handover.what for handover in agreement.handovers(0)] == [HandoverKind.MODEL, HandoverKind.BUFFERS]


UNDER_WAY = replace(
    WELL, shares=Shares(True, members=[0, 1, 2], counted=6, under_way=True, lost=[])
)  # the seventh batch


def test_data_is_resharded_after_the_interrupted_step() -> None:
    alone = RepairPlan({0: UNDER_WAY, 2: UNDER_WAY}).resharding()
    assert alone == Resharding(after=5, members=[0, 2], between=[0, 1, 2], lost={1: 6})
    joined = replace(WELL, shares=Shares(True, [0, 2], 3, True, []))
    assert RepairPlan({0: joined, 1: None, 2: joined}).resharding() == Resharding(5, [0, 1, 2], [0, 2], {})
    replaced = RepairPlan({0: UNDER_WAY, 1: None, 2: UNDER_WAY}).resharding()
    assert replaced == Resharding(5, [0, 1, 2], [0, 1, 2], {1: 6}), "it resumes from another rank's position"


def test_resharding_waits_for_a_batch_in_progress() -> None:
    ahead = replace(IN_THE_NEXT, shares=Shares(True, [0, 1, 2], 7, True, []))
    assert RepairPlan({0: UNDER_WAY, 1: ahead}).resharding() == Resharding(6, [0, 1], [0, 1, 2], {2: 7})
    ended = replace(IN_THE_NEXT, shares=Shares(True, [0, 1, 2], 7, False, []))
    assert RepairPlan({0: UNDER_WAY, 1: ended}).resharding() == Resharding(5, [0, 1], [0, 1, 2], {2: 7})


def test_resharding_remembers_earlier_lost_workers() -> None:
    twice = replace(WELL, shares=Shares(True, [0, 1, 2, 3], 6, True, [(1, 5)]))
    assert RepairPlan({0: twice, 1: twice, 3: twice}).resharding() == Resharding(
        5, [0, 1, 3], [0, 1, 2, 3], {1: 5, 2: 6}
    )


def test_no_resharding_when_impossible_or_unneeded() -> None:
    cannot = replace(WELL, shares=Shares(False, [0, 1, 2], 0, False, []))
    replaced = RepairPlan({0: cannot, 1: None, 2: cannot})
    assert (replaced.resharding(), replaced.obstacle()) == (None, None), "a replacement resumes at the lost position"
    without = replace(cannot, shares=Shares(False, [0, 2], 0, False, []))
    assert "cannot be resharded" in (RepairPlan({0: without, 1: None, 2: without}).obstacle() or "")
    assert RepairPlan({0: UNDER_WAY, 1: UNDER_WAY, 2: UNDER_WAY}).resharding() is None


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
def test_unrecoverable_ring_reports_the_obstacle(members: dict[int, Position | None], why: str) -> None:
    assert why in (RepairPlan(members).obstacle() or "")


def position(events: Sequence[tuple[str, int]], pairs: int, done: int, ahead: bool, first_is_lost: bool) -> Position:
    """Return the position after `done` events; a worker that is ahead continues to its next blocking event."""
    if ahead:
        done += 1
        while events[done][0] == "step" or (events[done][0] == "exchange" and not first_is_lost):
            done += 1
    count = {kind: [0] * pairs for kind in ("pass", "exchange", "step")}
    for what, pair in events[:done]:
        count[what][pair] += 1
    return Position(count["step"], count["pass"], [n > 0 for n in count["pass"]], count["exchange"], done)


def test_random_ring_breaks_end_in_agreement() -> None:
    """Each worker stops at a random reduction, buffer exchange or update of several optimizer groups.

    A reduction completes only once all workers have reached it, and an exchange only once worker 0 has.
    """
    seed = chosen_seed()
    print(f"seed {seed}")
    rng = random.Random(seed)
    for _ in range(3000):
        world, pairs, steps = rng.randint(2, 5), rng.randint(1, 3), rng.randint(0, 3)
        events = [
            (what, pair) for _ in range(steps + 2) for pair in range(pairs) for what in ("pass", "exchange", "step")
        ]
        stopped = rng.randrange(len(events) - 3 * pairs)  # the event in which the ring breaks, for the slowest
        lost = set(rng.sample(range(world), rng.randint(0, world - 1)))
        members: dict[int, Position | None] = {}
        for worker in range(world):
            ahead = rng.random() < 0.5
            members[worker] = None if worker in lost else position(events, pairs, stopped, ahead, 0 in lost)
        agreement = RepairPlan(members)
        assert agreement.obstacle() is None, members
        for pair in range(pairs):
            has = {
                w: (member.passes[pair], member.exchanges[pair], member.updates[pair])
                for w, member in members.items()
                if member
            }
            assert agreement.updates(pair) <= agreement.exchanges(pair) <= agreement.passes(pair)
            for handover in agreement.handovers(pair):
                assert handover.source in has
                assert handover.receiver != handover.source
                kind = {HandoverKind.MEANS: 0, HandoverKind.BUFFERS: 1, HandoverKind.MODEL: 2}[handover.what]
                reached = (agreement.passes(pair), agreement.exchanges(pair), agreement.updates(pair))[kind]
                assert has[handover.source][kind] == reached
            given = {(g.what, g.receiver) for g in agreement.handovers(pair)}
            for worker in range(world):
                mine = has.get(worker)
                assert (mine is None) == ((HandoverKind.MODEL, worker) in given)
                assert (mine is None or mine[1] < agreement.exchanges(pair)) == (
                    (HandoverKind.BUFFERS, worker) in given
                )
                needs = agreement.passes(pair) > 0 and (mine is None or mine[0] < agreement.passes(pair))
                assert needs == ((HandoverKind.MEANS, worker) in given)
