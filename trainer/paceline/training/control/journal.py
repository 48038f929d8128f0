"""A record of what this worker has sent to the coordinator, which it replays to a replacement coordinator.

It keeps only what a replacement needs: this worker's effect on each key, and the newest of each collective request. All
workers then get the same answer, even if some had already received it from the lost coordinator.
"""

import functools
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import msgspec

from paceline.base.transport.frames import VALUE_LIMIT, to_json
from paceline.base.transport.messages import Message
from paceline.diagnosis.records.reported_step import ReportedPoints
from paceline.training.control.messages import Checksums
from paceline.training.control.store_requests import (
    AddToKey,
    AfterStep,
    CompareAndSet,
    CompareText,
    DeleteKey,
    FirstValue,
    Gather,
    Meet,
    NonFiniteStep,
    Regroup,
    SetKey,
    StepEnded,
    StoreRequest,
)
from paceline_core.lifecycle.launch import ProcessSettings

# How many of the newest `CompareText` and `FirstValue` entries are kept.
COMPARED = 64
FIRSTS = 20_000
SAVE_ANSWERS = 256  # Kept for workers that are behind, which is at most one answer for each optimizer.
Named = TypeVar("Named", FirstValue, CompareText)


class WorkersMet(Message, frozen=True, tag_field="op", tag="met"):
    """A journal entry saying that all workers have passed the first rendezvous."""


class RingFormed(Message, frozen=True, tag_field="op", tag="regroup"):
    """A journal entry with the newest ring that this worker has joined.

    It also lists the missing workers, each with the first incarnation that may be admitted.
    """

    generation: int
    without: dict[int, int]
    snapshot_source: int | None = None  # As in `NewRing`.


class StepAnswered(Message, frozen=True, tag_field="op", tag="save"):
    """A journal entry with the coordinator's instructions after a step."""

    step: int
    answer: AfterStep


class ValuesReported(Message, frozen=True, tag_field="op", tag="reported"):
    """A journal entry with the newest value of each metric that the script has reported."""

    values: ReportedPoints


class WeightsReported(Message, frozen=True, tag_field="op", tag="weights"):
    """A journal entry with an optimizer group's newest weight checksums."""

    checksums: Checksums = msgspec.field(name="told")


Entry = (
    WorkersMet
    | RingFormed
    | SetKey
    | AddToKey
    | FirstValue
    | CompareText
    | Gather
    | NonFiniteStep
    | StepAnswered
    | ValuesReported
    | WeightsReported
)


class Journal:
    """One worker's journal. The training thread and the control client's thread record, and either may replay."""

    def __init__(self) -> None:
        self._entries: dict[tuple[type, Any], Entry] = {}  # By type and key.
        # By name, with the newest last.
        self._firsts = dict[str, FirstValue]()
        self._compared = dict[str, CompareText]()
        self._saves = deque[StepAnswered](maxlen=SAVE_ANSWERS)
        self._lock = threading.Lock()

    def requested(self, request: StoreRequest[Any]) -> None:
        """Record a request that is about to be sent."""
        with self._lock:
            match request:
                case Gather():  # Keep the previous call too, because some workers may still lack its answer.
                    self._put(request, request.call)
                    self._entries.pop((Gather, request.call - 2), None)
                case NonFiniteStep():
                    self._put(request)

    def answered(self, request: StoreRequest[Any], answer: Any) -> None:
        """Record the answer to a request."""
        with self._lock:
            match request:
                case SetKey():
                    self._put(request, request.key)
                case CompareAndSet():
                    self._put(SetKey(request.key, answer), request.key)
                case AddToKey():
                    before = self._entries.get((AddToKey, request.key))
                    amount = request.amount + (before.amount if isinstance(before, AddToKey) else 0)
                    self._put(AddToKey(request.key, amount), request.key)
                case DeleteKey():
                    self._forget(lambda key: key == request.key)
                case FirstValue():
                    _keep(self._firsts, msgspec.structs.replace(request, value=answer), FIRSTS)
                case CompareText():
                    _keep(self._compared, request, COMPARED)
                case Regroup() if answer is not None:
                    self._put(RingFormed(answer.generation, answer.without, answer.snapshot_source))
                    self._forget(lambda key: key.startswith(f"generation-{request.before}/"))
                case StepEnded():
                    self._saves.append(StepAnswered(request.step, answer))
                case Meet():
                    self._put(WorkersMet())

    def reported(self, values: ReportedPoints) -> None:
        """Record values that the script reported."""
        with self._lock:
            before = self._entries.get((ValuesReported, None))
            self._put(ValuesReported({**(before.values if isinstance(before, ValuesReported) else {}), **values}))

    def weights(self, checksums: Checksums) -> None:
        """Record an optimizer group's weight checksums."""
        with self._lock:
            self._put(WeightsReported(checksums), checksums.group)

    def parts(self) -> Iterator[list[Entry]]:
        """Yield all entries, in parts that fit into frames."""
        with self._lock:
            entries = [*self._firsts.values(), *self._entries.values(), *self._saves, *self._compared.values()]
        part = list[Entry]()
        size = 0
        for entry in entries:
            length = len(to_json(entry))
            if part and size + length > VALUE_LIMIT:
                yield part
                part = []
                size = 0
            part.append(entry)
            size += length
        yield part

    def _put(self, entry: Entry, key: object = None) -> None:
        self._entries[type(entry), key] = entry

    def _forget(self, which: Callable[[str], bool]) -> None:
        for kind, key in [entry for entry in self._entries if entry[0] in (SetKey, AddToKey)]:
            if which(key):
                del self._entries[kind, key]


def _keep(entries: dict[str, Named], entry: Named, most: int) -> None:
    """Store an entry as the newest, and drop the oldest beyond `most`."""
    entries.pop(entry.name, None)
    entries[entry.name] = entry
    if len(entries) > most:
        del entries[next(iter(entries))]


@functools.cache
def _of(_: str, __: int) -> Journal:
    return Journal()


def journal(launch: ProcessSettings) -> Journal:
    """Return the journal of this worker in this training."""
    return _of(launch.training_id, launch.ordinal)
