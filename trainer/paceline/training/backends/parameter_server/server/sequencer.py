"""Sequence events on shard 0, which decides for all shards so that they act in the same order.

A push reaches the state machine only after every shard has received it completely. It is therefore applied on all
shards or on none, its staleness is the same everywhere, and a worker that dies while sending leaves no trace.

Each optimizer has its own update order. A shared order would make a GAN's optimizers wait for each other.
"""

import csv
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, Protocol, get_args

from paceline.base.files import bounded_reading
from paceline.base.files.buffering_log import BufferingLog
from paceline.base.terminal.text import printable
from paceline.base.transport.messages import parse
from paceline.training.backends.parameter_server.messages import OrderedEvent
from paceline.training.recovery.legacy_replay import LEGACY_COLUMNS
from paceline_core.errors import ProtocolError, ReplayError, SpecError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.events import Action, Elapsed, Event, Gathered, Gathers, Joined, Left, Pushed, Wanted
from paceline_core.updates.replay import ArrivalEntry, Replay, entries
from paceline_core.updates.state_machine import StateMachine

Key = tuple[str, int, int, int]  # Event type, worker, incarnation and step.
COLUMNS = list(ArrivalEntry._fields)
MESSAGES: Mapping[str, Any] = {kind.__name__: kind for kind in (*get_args(Event), *get_args(Action))}
MAX_DIGITS = 19  # Enough for a 64-bit number.


class Machine(Protocol):
    """The interface of the update state machine, in a live run or a replay."""

    def advance(self, event: Event) -> tuple[Action, ...]:
        """Handle an event and return the actions to execute."""

    def waiting_for(self) -> tuple[int, ...]:
        """Return the workers that the others are waiting for."""

    def last_step(self, worker: int) -> int:
        """Return a worker's last decided step."""

    def local_steps(self, worker: int, step: int) -> int:
        """Return the number of local steps for a worker's push, or 0 to use its configured number."""


def arrivals_file(ordinal: int, group: int = 0) -> str:
    """Return the file name of a shard's arrival log. Optimizer groups are numbered from 0."""
    return f"arrivals-ps-{ordinal}.{group}.csv" if group else f"arrivals-ps-{ordinal}.csv"


class ArrivalLog:
    """A CSV log with one row per push in the order of handling, which is enough to replay the run.

    The replay of a `legacy` run writes the legacy columns, so that it can be replayed in turn.
    """

    def __init__(self, folder: str | None, ordinal: int, group: int = 0, legacy: bool = False) -> None:
        self._columns = LEGACY_COLUMNS if legacy else COLUMNS
        self._file = BufferingLog(Path(folder, arrivals_file(ordinal, group))) if folder else None
        if self._file:
            self._file.write_rows([self._columns])

    def write(self, actions: Sequence[Action], event: Event) -> None:
        """Log the actions of one event."""
        if self._file:
            self._file.write_rows([entry[: len(self._columns)] for entry in entries(actions, event)])

    def close(self) -> None:
        """Flush and close the log."""
        if self._file:
            self._file.close()


def read_arrivals(path: Path, limit: int | None = None) -> list[ArrivalEntry]:
    """Read an arrival log, or its first `limit` entries. Raises ReplayError if it is missing or malformed."""
    try:
        file = bounded_reading.opened(path.parent, path.name)
    except SpecError as error:
        raise ReplayError(str(error)) from None
    if file is None:
        raise ReplayError(f"{path}: there is no such file")
    with file:
        try:
            rows = csv.reader(_lines(file), strict=True)
            header = next(rows, None)
            if header not in (COLUMNS, LEGACY_COLUMNS):
                raise ValueError(f"its first line is not {','.join(COLUMNS)}")
            padding = ["0"] if header == LEGACY_COLUMNS else []  # A legacy run has no local steps.
            return [_entry([*row, *padding]) for row in islice(rows, limit)]
        except (ValueError, csv.Error) as error:
            raise ReplayError(f"{path} is not a valid arrival log: {error}") from error


def _lines(file: BinaryIO) -> Iterator[str]:
    for number, line in enumerate(bounded_reading.lines(file), start=1):
        if line is None:
            raise ValueError(f"line {number} is too long")
        yield line


def _entry(row: Sequence[str]) -> ArrivalEntry:
    if len(row) != len(COLUMNS) or any(len(number) > MAX_DIGITS for number in (*row[1:-2], row[-1])):
        raise ValueError(f"{printable(','.join(row), 60)!r} is not a valid row")
    kind, *numbers, reason, local = row
    version, worker, incarnation, step, delay = map(int, numbers)
    return ArrivalEntry(kind, version, worker, incarnation, step, delay, reason, int(local))


class Sequencer:
    """The sequencer of one optimizer group: it collects arrivals, runs the state machine and issues orders.

    It has no thread. Whichever thread brings an event runs the state machine and calls `issue`, under the lock, so
    orders are issued one at a time.
    """

    def __init__(self, machine: Machine, shards: int, issue: Callable[[Event, Sequence[Action]], None]) -> None:
        self._machine = machine
        self._shards = shards
        self._issue = issue
        self._seen: dict[Key, set[int]] = {}
        self._lock = threading.Lock()
        self.arrivals: dict[int, float] = {}  # When each worker's last push was complete (time.monotonic).

    def arrived(self, shard: int, event: Joined | Pushed) -> None:
        """Record that one shard has completely received a push or join, and decide once all have."""
        key = (type(event).__name__, event.worker, event.incarnation, event.step)
        with self._lock:
            shards = self._seen.setdefault(key, set())
            shards.add(shard)
            if len(shards) == self._shards:
                del self._seen[key]
                self.arrivals[event.worker] = time.monotonic()
                self._decide(event)

    def submit(self, event: Gathers | Gathered | Wanted | Left | Elapsed) -> None:
        """Pass an event directly to the state machine, without waiting for it to arrive on every shard."""
        with self._lock:
            self._decide(event)

    def order(self, event: Event, actions: Sequence[Action]) -> None:
        """Issue actions that do not come from the state machine, in sequence with those that do."""
        with self._lock:
            self._issue(event, actions)

    def waiting_for(self) -> tuple[int, ...]:
        """Return the workers that the others are waiting for."""
        with self._lock:
            return self._machine.waiting_for()

    def local_steps(self, worker: int, step: int) -> int:
        """Return the number of local steps for a worker's push in a replay, or 0 in a live run."""
        with self._lock:
            return self._machine.local_steps(worker, step)

    def last_step(self, worker: int) -> int:
        """Return a worker's last decided step in this attempt."""
        with self._lock:
            return self._machine.last_step(worker)

    def _decide(self, event: Event) -> None:
        self._issue(event, self._machine.advance(event))


def machine(launch: ProcessSettings, group: int, version: int) -> Machine:
    """Return an optimizer group's state machine, starting at `version` or replaying a run. Raises ReplayError."""
    knobs = launch.spec.knobs
    if launch.replay:
        recorded = Path(launch.replay).with_name(arrivals_file(0, group))
        return Replay(read_arrivals(recorded), knobs, launch.world_size)
    return StateMachine(knobs, launch.world_size, version)


def to_wire(group: int, event: Event, actions: Sequence[Action] = ()) -> OrderedEvent:
    """Return the message for an order, or for an arrival if there are no actions."""
    return OrderedEvent(group, _pack(event), tuple(map(_pack, actions)))


def from_wire(payload: dict[str, Any]) -> tuple[int, Event, list[Action]]:
    """Decode an order. Raises ProtocolError."""
    order = parse(payload, OrderedEvent, "order")
    return order.group, _unpack(order.event), [_unpack(action) for action in order.actions]


def arrival_from_wire(payload: dict[str, Any]) -> tuple[int, Joined | Pushed]:
    """Decode a push or join event. Raises ProtocolError."""
    group, event, _ = from_wire(payload)
    if not isinstance(event, Joined | Pushed):
        raise ProtocolError("bad_payload", "the event is neither a push nor a join")
    return group, event


def _pack(item: Event | Action) -> dict[str, Any]:
    return {"type": type(item).__name__, **vars(item)}


def _unpack(value: dict[str, Any]) -> Any:
    """Validate an event or action. They are the core's dataclasses, which msgspec cannot tell apart by itself."""
    kind = MESSAGES.get(str(value.pop("type", None)))
    if kind is None or not value.keys() <= kind.__dataclass_fields__.keys():
        raise ProtocolError("bad_payload", "malformed order: it names an unknown event, action or field")
    return parse(value, kind, "order")
