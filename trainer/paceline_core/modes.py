"""The update modes by their user-visible names: each parameter-server strategy, and the ring.

Metrics, dashboards and documentation depend only on a training's mode.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from paceline_core.knobs import Knobs
from paceline_core.spec import RING, ParameterServer, Topology, is_ring
from paceline_core.strategies import STRATEGIES

WORKERS = 3  # Size of a mode's representative training. With 3, a quorum of all but one is neither one nor all.


@dataclass(frozen=True)
class Mode:
    """An update mode, with the knobs of its default settings."""

    name: str
    knobs: Knobs
    ring: bool = False  # Workers average gradients among themselves.

    @property
    def topology(self) -> Topology:
        """Return the topology that has this mode."""
        return Topology(self.name) if self.ring else Topology.PARAMETER_SERVER


MODES: Mapping[str, Mode] = {name: Mode(name, ParameterServer(strategy=name).knobs(WORKERS)) for name in STRATEGIES} | {
    str(topology): Mode(str(topology), RING, ring=True) for topology in Topology if is_ring(topology)
}


def servers_knobs(workers: int) -> Iterator[tuple[str, Knobs]]:
    """Yield the name and default knobs of each strategy that can run with this many workers.

    A strategy with local steps is also yielded with a quorum that leaves out the slowest worker.
    """
    for name, strategy in STRATEGIES.items():
        server = ParameterServer(strategy=name)
        if server.problem(workers) is not None:
            continue
        knobs = server.knobs(workers)
        yield name, knobs
        if knobs.local is not None and workers > 1:
            settings = {"strategy": name, strategy.field: {"quorum": workers - 1}}
            yield f"{name}, quorum {workers - 1}", ParameterServer.model_validate(settings).knobs(workers)


def mode(name: str) -> Mode:
    """Return the mode with this name. An unknown name, such as one from another version, gets default knobs."""
    return MODES.get(name, Mode(name, Knobs()))


def names(where: Callable[[Mode], bool] = lambda _: True) -> tuple[str, ...]:
    """Return the names of the modes that satisfy `where`."""
    return tuple(name for name, candidate in MODES.items() if where(candidate))


def either(where: Callable[[Mode], bool] = lambda _: True) -> str:
    """Return the names of the modes that satisfy `where`, formatted as `A, B or C`."""
    *first, last = names(where)
    return f"{', '.join(first)} or {last}" if first else last


DEFAULT = next(iter(STRATEGIES))
# The mode as which processes that never wait for each other are shown.
INDEPENDENT = names(lambda mode: not (mode.knobs.waits_for_all or mode.knobs.waits_for_some))[0]
WAITING = ", ".join(names(lambda mode: mode.knobs.waits_for_all))
NOT_WAITING = either(lambda mode: not mode.knobs.waits_for_all)
WITHOUT_SERVERS = ", ".join(names(lambda mode: mode.ring))
