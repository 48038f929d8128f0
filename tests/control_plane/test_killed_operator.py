"""A training has the same outcome if the operator is killed and restarted after any of its writes.

The operator is killed before it sees the response. A later kill, before its next write, leaves the same state.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import pytest

from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.faults import KillAfterWrites, LateWrites
from tests.control_plane.life import Life, Outcome, differences
from tests.control_plane.operated import Nodes, beside, nodes
from tests.control_plane.operator_process import OperatorProcess
from tests.control_plane.proxy import Fault

pytestmark = pytest.mark.slow

SAVES = {"Synchronous": False, "Asynchronous": True, "AllReduce": True, "LocalSteps": True}  # checkpoints, by mode
IN_PLACE = "InPlace"  # In place of a mode: a Synchronous training whose pods restart in place.
Kill = Callable[[OperatorProcess], Fault]
Lived = tuple[Outcome, Sequence[str]]  # and the writes that the API server took


def after(chosen: Callable[[int], bool]) -> Kill:
    return lambda operator: KillAfterWrites(operator, chosen)


def before_arrival(chosen: Callable[[int], bool]) -> Kill:
    return lambda operator: LateWrites(operator, chosen)


def never(_: int) -> bool:
    return False


async def live(cluster: Nodes, mode: str, name: str, kill: Kill) -> Lived:
    """Run one training's lifecycle while its operator is killed repeatedly."""
    async with cluster.operated(f"{mode.lower()}-{name}") as operated:
        operated.proxy.faults.append(kill(operated.operator))
        if mode == IN_PLACE:
            return await Life(operated, "Synchronous").live_in_place(), operated.proxy.writes
        return await Life(operated, mode, SAVES[mode]).live(), operated.proxy.writes


def differing_outcomes(
    plane: ControlPlane, folder: Path, mode: str, killed: Mapping[str, Kill]
) -> tuple[list[str], Sequence[str]]:
    """Return the runs whose outcome differs from an undisturbed run's, and that run's writes."""

    async def main() -> dict[str, Lived]:
        async with nodes(plane, folder) as cluster:
            return await beside({name: partial(live, cluster, mode, name, kill) for name, kill in given.items()})

    given = {"left-alone": after(never), **killed}
    results = asyncio.run(main())
    expected, writes = results["left-alone"]
    return differences({name: outcome for name, (outcome, _) in results.items()}, expected), writes


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("mode", "rest"), [("Synchronous", 0), ("Asynchronous", 1), ("AllReduce", 2), (IN_PLACE, 0)])
@pytest.mark.sweep_except("InPlace-0")
def test_training_survives_operator_kill_every_third_write(
    plane: ControlPlane, tmp_path: Path, mode: str, rest: int
) -> None:
    killed = {"killed": after(lambda write: write % 3 == rest)}
    assert differing_outcomes(plane, tmp_path, mode, killed)[0] == []


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("mode", [*SAVES, IN_PLACE])
def test_training_survives_operator_kill_at_any_write(plane: ControlPlane, tmp_path: Path, mode: str) -> None:
    """Kill it after every write, after each single write, and while each single write is in flight."""
    _, writes = differing_outcomes(plane, tmp_path, mode, {})
    print(f"{mode}: {len(writes)} writes: {', '.join(writes)}")
    each = {f"after-{n}": after(partial(int.__eq__, n)) for n in range(1, len(writes) + 1)}
    late = {f"before-{n}": before_arrival(partial(int.__eq__, n)) for n in range(1, len(writes) + 1)}
    assert differing_outcomes(plane, tmp_path, mode, {"after-every": after(lambda _: True), **each, **late})[0] == []
