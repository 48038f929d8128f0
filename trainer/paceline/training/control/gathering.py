"""The server side of all_gather and mean: collect one value from every worker and return all values to each.

Calls are matched by order. A worker makes its next call only after the previous one is answered, so it can retry only
the last two rounds. A replacement also replays earlier calls.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import NamedTuple

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import VALUE_LIMIT, FrameKind
from paceline.training.control import divergence
from paceline.training.control.call_results import CallCache
from paceline.training.control.key_value_store import Requester
from paceline.training.control.membership import Membership, worker_names
from paceline.training.control.store_requests import KEY_LIMIT, Gather, StoreAnswer
from paceline_core.errors import PacelineError, PeerLost, UsageError
from paceline_core.lifecycle import limits
from paceline_core.updates.events import Gathered, Gathers

DEADLOCK_SECONDS = 2.0  # The interval at which an open call is checked for a deadlock.


class GatherCall(NamedTuple):
    """One worker's collective call."""

    incarnation: int
    number: int
    position: str = ""  # The call's position in the script.
    in_steps: bool = False  # Made during an epoch's steps, not between epochs.
    is_early: bool = False  # The script has not reached its resume point yet.
    is_clear: bool = True  # Another process would give this position the same name.


class JournaledCall(NamedTuple):
    """A call that a worker had sent to a lost coordinator."""

    worker: int
    number: int
    what: str
    value: str
    position: str


@dataclass
class GatherRound:
    """One collective call across all workers."""

    what: str = ""  # The name of the function that was called.
    values: dict[int, str] = field(default_factory=dict)
    calls: dict[int, GatherCall] = field(default_factory=dict)
    error: PacelineError | None = None
    number: int = 1
    checked: float = 0.0  # When its first value arrived, or it was last checked for a deadlock (time.monotonic).


@dataclass(eq=False, repr=False)
class Gathering:
    """The state of all `all_gather` and `mean` calls on the control server, with one round for each call.

    `gathered` is called after each complete round, with True if a replacement could replay all calls so far.
    `in_lockstep` means that all workers make each call at the same position. `stepped` returns when a worker that is
    not waiting last made a step (time.monotonic), and `regrouping` the workers that wait for the ring to be rebuilt.

    Each worker's store connection blocks its own thread in `answer`, and the main thread calls `check_deadlock`. All
    state is under the membership's lock.
    """

    membership: Membership
    timeout: float
    gathered: Callable[[bool], None]
    waits: Callable[[Gathers | Gathered], None] = lambda _: None
    _: KW_ONLY
    in_lockstep: bool = False
    stepped: Callable[[], float] = lambda: -math.inf
    regrouping: Callable[[], Collection[int]] = lambda: ()

    def __post_init__(self) -> None:
        self._first: dict[int, int] = {}  # The incarnation with which each worker made its first call.
        self._open = GatherRound()
        self._last = GatherRound()
        self._cache = CallCache()

    @property
    def waiting(self) -> bool:
        """Return True if a worker is waiting for the others' values."""
        with self.membership.changed:
            return bool(self._open.values)

    def waits_for(self) -> set[int]:
        """Return the workers whose values the others are waiting for."""
        with self.membership.changed:
            return {*self._missing(self._open)} if self._open.values else set()

    def check_deadlock(self, blocked_by: Callable[[set[int]], set[int]]) -> None:
        """Fail the open call if, after a replacement, other workers wait for its callers in a step. Call it regularly.

        `blocked_by` returns the workers that wait in a step which the given ones have not begun.
        """
        with self.membership.changed:
            round_ = self._open
            callers = set(round_.values)
            if not (self.in_lockstep and callers and self.membership.replacements) or round_.error is not None:
                return
            if time.monotonic() < round_.checked + DEADLOCK_SECONDS:
                return
            round_.checked = time.monotonic()
        blocked = blocked_by(callers)
        with self.membership.changed:
            if round_ is self._open and round_.error is None and (blocked := blocked - round_.values.keys()):
                text = f"worker-{min(callers)} waits in {round_.what}(), and worker-{min(blocked)} in another step"
                self.membership.fail(PeerLost(self._explain(text)))

    def restore(self, sent_calls: Iterable[JournaledCall]) -> None:
        """Restore the rounds on a replacement coordinator from each worker's two latest calls.

        Some workers may already have the answer to a call that others still wait for. A replacement worker numbers its
        calls from its own start, so calls are matched by their position in the script.
        """
        calls = list(sent_calls)
        if not calls:
            return
        known = {sent.position: sent.number for sent in calls if sent.worker == calls[0].worker}
        ahead = {sent.worker: sent.number - known[sent.position] for sent in calls if sent.position in known}
        numbers = {sent: sent.number - ahead.get(sent.worker, 0) for sent in calls}
        newest = max(numbers.values())
        with self.membership.changed:
            self._cache.mark_incomplete()
            self.gathered(False)
            for sent in sorted(calls, key=lambda sent: (numbers[sent], sent.worker)):
                # The worker that made the newest call already has the answer to the previous one.
                if numbers[sent] >= newest - 1:
                    call = GatherCall(self.membership.incarnation(sent.worker), sent.number, sent.position)
                    self._enter(sent.worker, call, sent.what, sent.value)

    def answer(self, requester: Requester, request: Gather) -> list[str]:
        """Gather a worker's value, and send the result except for its last frame, which is returned."""
        flags = request.in_steps, request.is_early, request.is_clear
        call = GatherCall(requester.incarnation, request.call, request.position, *flags)
        part = list[str]()
        length = 0
        for value in self.gather(
            requester.worker, call, request.function[:KEY_LIMIT], request.value, requester.channel
        ):
            if part and length + len(value) > VALUE_LIMIT:  # Escaping may make a frame four times as long.
                requester.channel.reply(FrameKind.VALUE, StoreAnswer(part, more=True))
                part = []
                length = 0
            part.append(value)
            length += len(value)
        return part

    def gather(self, worker: int, call: GatherCall, what: str, value: str, peer: Channel) -> Sequence[str]:
        """Wait for all values and return them in rank order. Raises UsageError, or PeerLost naming missing workers."""
        with self.membership.changed:
            replayed = self._cache.find(worker, call.incarnation, call.position)
            if replayed is not None:
                return replayed
            again = self._last.calls.get(worker, GatherCall(-1, 0))[:2] == call[:2]
            number = self._open.number
        if not again:
            self.waits(Gathers(worker, call.incarnation, number))
        with self.membership.changed:
            # The others may have completed the call in the meantime.
            replayed = self._cache.find(worker, call.incarnation, call.position)
            round_ = self._last if replayed is not None else self._enter(worker, call, what, value)
        if replayed is not None:
            self.waits(Gathered(number))
            return replayed
        try:
            return self._wait(round_, what, peer)
        finally:
            if round_ is not self._open or round_.error is not None:
                self.waits(Gathered(round_.number))  # Before any of the workers can push.

    def _wait(self, round_: GatherRound, what: str, peer: Channel) -> list[str]:
        with self.membership.changed:
            while not self.membership.wait_for(lambda: self._decided(round_), self.timeout, peer):
                if time.monotonic() > self.stepped() + self.timeout:
                    break
                peer.reply(FrameKind.WAITING)
            if not self._complete(round_) and self.membership.failure is not None:
                raise self.membership.failure
            if not self._complete(round_) and round_.error is None:
                names = worker_names(self._missing(round_))
                self._fail(round_, PeerLost(f"waited {limits.words(self.timeout)} for {names} to call {what}()"))
            if round_.error is not None:
                raise round_.error
            return [round_.values[w] for w in sorted(round_.values)]

    def _enter(self, worker: int, call: GatherCall, what: str, value: str) -> GatherRound:
        for round_ in (self._last, self._open):
            if worker in round_.calls and round_.calls[worker][:2] == call[:2]:
                return round_  # A retry over a new connection.
        self.membership.check_newest(worker, call.incarnation)
        if self._open.error is not None and worker in self._open.calls:
            # The script has caught the error and continued.
            self._open = GatherRound(number=self._open.number + 1)
        round_ = self._open
        round_.calls[worker] = call
        if self._is_elsewhere(worker, call, round_):
            text = f"worker-{worker} was lost and cannot be replaced alone: its replacement calls {what}()"
            self._fail(round_, PeerLost(self._explain(f"{text} where the lost worker did not")))
        if round_.error is None and round_.values and round_.what != what:
            other = next(iter(round_.values))
            text = (
                f"worker-{worker} called {what}() where worker-{other} called {round_.what}(): every worker must make "
            )
            self._fail(round_, UsageError(self._explain(text + "the same calls in the same order")))
        if round_.error is not None:
            return round_
        round_.what = what
        round_.checked = round_.checked or time.monotonic()
        round_.values[worker] = value
        self._close_if_complete(round_)
        return round_

    def _is_elsewhere(self, worker: int, call: GatherCall, round_: GatherRound) -> bool:
        """Return True if a replacement makes a call that matches neither the lost worker's nor the others' calls."""
        is_first = self._first.setdefault(worker, call.incarnation) == call.incarnation
        if is_first:
            return False
        differs = self.in_lockstep and any(other.position != call.position for other in round_.calls.values())
        return differs or call.is_early

    def _close_if_complete(self, round_: GatherRound) -> None:
        if round_ is not self._open or not self._complete(round_):
            return
        self._open = GatherRound(number=round_.number + 1)
        self._last = round_
        incarnations = {worker: call.incarnation for worker, call in round_.calls.items()}
        positions = {worker: call.position for worker, call in round_.calls.items()}
        values = [round_.values[worker] for worker in sorted(round_.values)]
        if not all(call.is_clear for call in round_.calls.values()):
            self._cache.mark_incomplete()
        self._cache.keep(values, incarnations, positions, all(call.in_steps for call in round_.calls.values()))
        self.gathered(self._cache.is_complete)
        self.membership.changed.notify_all()

    def _decided(self, round_: GatherRound) -> bool:
        self._close_if_complete(round_)  # The others may have continued without a lost worker.
        if self._complete(round_) or round_.error is not None or self.membership.failure is not None:
            return True
        away = self.membership.away()
        if stuck := self._missing_among(self.regrouping(), round_):
            text = (
                f"worker-{min(stuck)} was lost while others waited for its value in {round_.what}(): "
                "a replacement cannot join"
            )
            self._fail(round_, PeerLost(f"{text} them during that call"))
            return True
        if gone := self._missing_among(away, round_):
            worker = min(gone)
            text = f"worker-{worker} {away[worker]}: it will not call {round_.what}()"
            self._fail(round_, PeerLost(self._explain(text) if worker in self.membership.left else text))
        return bool(gone)

    def _complete(self, round_: GatherRound) -> bool:
        """Return True if no value is missing. Every waiting worker asks this often, so it visits only absent ones."""
        excused = sum(worker not in round_.values for worker in self.membership.dropped_from_ring())
        return bool(round_.values) and len(round_.values) + excused >= self.membership.world_size

    def _missing(self, round_: GatherRound) -> list[int]:
        return self._missing_among(range(self.membership.world_size), round_)

    def _missing_among(self, workers: Iterable[int], round_: GatherRound) -> list[int]:
        absent = self.membership.dropped_from_ring()
        return [worker for worker in workers if worker not in round_.values and worker not in absent]

    def _explain(self, evidence: str) -> str:
        return divergence.explain(evidence, self.membership)

    def _fail(self, round_: GatherRound, error: PacelineError) -> None:
        round_.error = error
        self.membership.changed.notify_all()
