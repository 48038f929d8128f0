"""A training has the same outcome when watches miss events or the API server answers wrongly, late or never."""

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
    """Choose about one call in `many`, irregularly, so that no fixed sequence of calls always fails."""
    return lambda number: random.Random(number).randrange(many) == 0


def call_fault(fault: Callable[[], Fault]) -> Disturb:
    return lambda operated: operated.proxy.faults.append(fault())


def event_fault(fault: Callable[[], EventFault]) -> Disturb:
    return lambda operated: operated.proxy.event_faults.append(fault())


def reads(call: Call) -> bool:
    return not call.is_write


def writes(call: Call) -> bool:
    return call.is_write


SAMPLE: Mapping[str, Disturb] = {
    "no-events": event_fault(lambda: faults.drop_events(one_of(1))),
    "watches-expire": event_fault(lambda: faults.expire_watches(one_of(5))),
    "stale-lists": call_fault(faults.StaleLists),
    "lost-answers": call_fault(lambda: faults.lose_answers(one_of(10))),
    "unavailable": call_fault(lambda: faults.refuse(one_of(10), 503, "ServiceUnavailable")),
}
OTHERS: Mapping[str, Disturb] = {
    "half-the-events": event_fault(lambda: faults.drop_events(one_of(2))),
    "late-events": event_fault(lambda: faults.delay_events(one_of(1), 0.5)),
    "conflicts": call_fault(lambda: faults.refuse(one_of(3), 409, "Conflict", writes)),
    "busy": call_fault(lambda: faults.refuse(one_of(5), 429, "TooManyRequests", again_after=1)),
    "internal-errors": call_fault(lambda: faults.refuse(one_of(10), 500, "InternalError")),
    "gone": call_fault(lambda: faults.refuse(one_of(10), 410, "Expired", reads)),
    "silence": call_fault(lambda: faults.stay_silent(one_of(60))),
}


async def live(cluster: Nodes, name: str, disturb: Disturb) -> tuple[Outcome, int]:
    """Run one training's lifecycle, and return its outcome and the number of watch events."""
    async with cluster.operated(name) as operated:
        disturb(operated)
        return await Life(operated, "Asynchronous").live(), operated.proxy.events


def differing_outcomes(plane: ControlPlane, folder: Path, disturbed: Mapping[str, Disturb]) -> tuple[list[str], int]:
    """Return the runs whose outcome differs from an undisturbed run's, and that run's event count."""

    async def main() -> dict[str, tuple[Outcome, int]]:
        async with nodes(plane, folder) as cluster:
            return await beside({name: partial(live, cluster, name, disturb) for name, disturb in given.items()})

    given: dict[str, Disturb] = {"left-alone": lambda _: None, **disturbed}
    results = asyncio.run(main())
    expected, events = results["left-alone"]
    return differences({name: outcome for name, (outcome, _) in results.items()}, expected), events


@pytest.mark.timeout(900)
@pytest.mark.parametrize("disturbed", [SAMPLE, pytest.param(OTHERS, marks=pytest.mark.sweep)], ids=["sample", "others"])
def test_api_server_faults_do_not_change_the_outcome(
    plane: ControlPlane, tmp_path: Path, disturbed: Mapping[str, Disturb]
) -> None:
    assert differing_outcomes(plane, tmp_path, disturbed)[0] == []


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("fault", [faults.drop_events, partial(faults.delay_events, seconds=2.0)], ids=["lost", "late"])
def test_any_lost_or_late_event_gives_the_same_outcome(
    plane: ControlPlane, tmp_path: Path, fault: Callable[[faults.Chosen], EventFault]
) -> None:
    _, events = differing_outcomes(plane, tmp_path, {})
    print(f"{events} events")
    each = {f"event-{n}": event_fault(partial(fault, partial(int.__eq__, n))) for n in range(1, events + 1)}
    assert differing_outcomes(plane, tmp_path, each)[0] == []
