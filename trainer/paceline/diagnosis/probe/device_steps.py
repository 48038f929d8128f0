"""Read a step's phases from its events on a device.

A sampled step has an event at each change of phase, and two for each wait of its stream. An ordinary step has only
*anchors*: its first forward pass, its last gradient, the end of the wait for the others' gradients, and its end. The
time between two anchors is measured, and is divided among their phases as it was in the latest sampled step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from paceline.diagnosis._torch.code_sites import Site
from paceline.diagnosis.probe.device_timeline import DeviceTimeline, Stamp
from paceline_core.backports import pairwise, zip

SLOW = 2.0  # If anchors are this many times as far apart as usual, the excess is not divided as usual.
TINY_SECONDS = 1e-9
Waits = Mapping[tuple[Site, ...], float]  # Seconds, by the stack that waited.


class DeviceWait(NamedTuple):
    """An interval in which the training's GPU stream waited for another stream. `mark` is the index of its phase."""

    mark: int
    begin: Stamp
    end: Stamp
    stack: tuple[Site, ...] = ()


class PhaseTime(NamedTuple):
    """The seconds that one phase took on the device, on the host, and in waits on the device."""

    seconds: float = 0.0
    on_host: float = 0.0
    waits: Waits = MappingProxyType({})


class DeviceMarks(NamedTuple):
    """The GPU events of one step: at most one at the start of each phase, and one at its end and last gradient."""

    timeline: DeviceTimeline
    stamps: Sequence[Stamp | None]
    ready: Stamp | None
    waits: Sequence[DeviceWait]
    reduced_in: int | None  # The index of the phase whose waits belong to the gradient latency.
    usual: dict[tuple[str, int], PhaseTime]  # The latest sampled step's phases, by name and occurrence.

    def is_finished(self) -> bool:
        """Return True if the device has finished the step."""
        return all(stamp.event.query() for stamp in self._all())

    def wait(self) -> None:
        """Wait until the device has finished the step."""
        for stamp in self._all():
            stamp.event.synchronize()

    def latency(self, phases: Sequence[PhaseTime]) -> float | None:
        """Return the seconds from the last gradient to the end of the finished step, or None without a gradient."""
        if self.ready is None:
            return None
        waited = 0.0 if self.reduced_in is None else sum(phases[self.reduced_in].waits.values())
        return max(0.0, _between(self.ready, self._all()[0]) + self.ready.before + waited)

    def read(self, on_host: Sequence[tuple[str, float]], is_sampled: bool) -> tuple[float, list[PhaseTime]]:
        """Return when the finished step began on the device, and its phases, given their names and host seconds."""
        seen = Counter[str]()
        keys = []
        for name, _ in on_host:
            seen[name] += 1
            keys.append((name, seen[name]))
        anchors = {index: stamp for index, stamp in enumerate(self.stamps) if stamp is not None}
        times = self.timeline.host_times(list(anchors.values()))
        phases: list[PhaseTime] = []
        for (first, last), (begin, end) in zip(pairwise(anchors), pairwise(times), strict=True):
            usual = [PhaseTime() if is_sampled else self.usual.get(key, PhaseTime()) for key in keys[first:last]]
            phases += _divided(end - begin, [seconds for _, seconds in on_host[first:last]], usual)
        for mark, began, ended, stack in self.waits:
            waits = phases[mark].waits
            phases[mark] = phases[mark]._replace(waits={**waits, stack: waits.get(stack, 0.0) + _between(began, ended)})
        if is_sampled:
            self.usual.clear()
            self.usual.update(zip(keys, phases, strict=True))
        return times[0], phases

    def _all(self) -> list[Stamp]:
        return [stamp for stamp in (*reversed(self.stamps), self.ready) if stamp is not None]


def _between(first: Stamp, second: Stamp) -> float:
    return float(first.event.elapsed_time(second.event)) / 1e3


def _divided(seconds: float, on_host: Sequence[float], usual: Sequence[PhaseTime]) -> list[PhaseTime]:
    """Divide the seconds between two anchors among their phases.

    A large excess counts as a wait if these phases usually have one, so that no rank is blamed for another's delay.
    Otherwise it goes to the phases in which the host took longer than usual.
    """
    total = sum(each.seconds for each in usual)
    factor = seconds / total if 0 < seconds <= SLOW * total else float(seconds > 0)
    excess = max(0.0, seconds - factor * total)
    waiting = next((index for index, each in enumerate(usual) if each.waits), None)
    claims = [max(TINY_SECONDS, host - each.on_host) for host, each in zip(on_host, usual, strict=True)]
    if waiting is not None:
        claims = [float(index == waiting) for index in range(len(usual))]
    per_claim = excess / sum(claims)
    phases = []
    for host, each, claim in zip(on_host, usual, claims, strict=True):
        waits = {stack: factor * waited + claim * per_claim / len(each.waits) for stack, waited in each.waits.items()}
        phases.append(PhaseTime(factor * each.seconds + claim * per_claim, host, waits))
    return phases
