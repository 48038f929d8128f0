"""Watches miss events, and the API server answers badly, late or not at all: a training comes to the same end."""

import asyncio
import random
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import pytest

from tests.control_plane import faults
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.life import Life, Outcome, differences
from tests.control_plane.operated import Nodes, Operated, beside, nodes
from tests.control_plane.proxy import Call, EventFault, Fault

pytestmark = pytest.mark.slow

Disturb = Callable[[Operated], None]


def one_of(many: int) -> faults.Chosen:
    """Not at regular distances: what takes as many calls each time would never get through."""
    return lambda number: random.Random(number).randrange(many) == 0


def asked(fault: Callable[[], Fault]) -> Disturb:
    return lambda it: it.proxy.faults.append(fault())


def told(fault: Callable[[], EventFault]) -> Disturb:
    return lambda it: it.proxy.event_faults.append(fault())


def reads(call: Call) -> bool:
    return not call.is_write


def writes(call: Call) -> bool:
    return call.is_write


SAMPLE: Mapping[str, Disturb] = {
    "no-events": told(lambda: faults.drop_events(one_of(1))),
    "watches-expire": told(lambda: faults.expire_watches(one_of(5))),
    "stale-lists": asked(faults.StaleLists),
    "lost-answers": asked(lambda: faults.lose_answers(one_of(10))),
    "unavailable": asked(lambda: faults.refuse(one_of(10), 503, "ServiceUnavailable")),
}
OTHERS: Mapping[str, Disturb] = {
    "half-the-events": told(lambda: faults.drop_events(one_of(2))),
    "late-events": told(lambda: faults.delay_events(one_of(1), 0.5)),
    "conflicts": asked(lambda: faults.refuse(one_of(3), 409, "Conflict", writes)),
    "busy": asked(lambda: faults.refuse(one_of(5), 429, "TooManyRequests", again_after=1)),
    "internal-errors": asked(lambda: faults.refuse(one_of(10), 500, "InternalError")),
    "gone": asked(lambda: faults.refuse(one_of(10), 410, "Expired", reads)),
    "silence": asked(lambda: faults.stay_silent(one_of(60))),
}


async def live(it: Nodes, name: str, disturb: Disturb) -> tuple[Outcome, int]:
    """The life of one training, and of how many events the operator was told, or should have been."""
    async with it.operated(name) as operated:
        disturb(operated)
        return await Life(operated, "Asynchronous").live(), operated.proxy.events


def unlike(plane: ControlPlane, folder: Path, disturbed: Mapping[str, Disturb]) -> tuple[list[str], int]:
    """Those that come to another end than one that is left alone; and how many events that one has."""

    async def main() -> dict[str, tuple[Outcome, int]]:
        async with nodes(plane, folder) as it:
            return await beside({name: partial(live, it, name, disturb) for name, disturb in given.items()})

    given: dict[str, Disturb] = {"left-alone": lambda _: None, **disturbed}
    found = asyncio.run(main())
    expected, events = found["left-alone"]
    return differences({name: outcome for name, (outcome, _) in found.items()}, expected), events


@pytest.mark.timeout(900)
@pytest.mark.parametrize("disturbed", [SAMPLE, pytest.param(OTHERS, marks=pytest.mark.sweep)], ids=["sample", "others"])
def test_a_training_comes_to_the_same_end(
    plane: ControlPlane, tmp_path: Path, disturbed: Mapping[str, Disturb]
) -> None:
    assert unlike(plane, tmp_path, disturbed)[0] == []


@pytest.mark.sweep
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("fault", [faults.drop_events, partial(faults.delay_events, seconds=2.0)], ids=["lost", "late"])
def test_each_event_is_missed_in_turn(
    plane: ControlPlane, tmp_path: Path, fault: Callable[[faults.Chosen], EventFault]
) -> None:
    _, events = unlike(plane, tmp_path, {})
    print(f"{events} events")
    each = {f"event-{n}": told(partial(fault, partial(int.__eq__, n))) for n in range(1, events + 1)}
    assert unlike(plane, tmp_path, each)[0] == []
