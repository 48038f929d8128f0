"""Rebuild a lost coordinator's state on its replacement, from the journals that reconnecting workers replay.

Workers keep training meanwhile. Their requests wait until all have replayed, because an answer may depend on another
worker's journal.
"""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import UNREADABLE, FrameKind, Header
from paceline.base.transport.messages import JournalPart, parse
from paceline.training.control.acceptor import Handler
from paceline.training.control.journal import Entry, RingFormed, WorkersMet
from paceline.training.control.membership import Membership, worker_names
from paceline.training.control.messages import ModelHello
from paceline_core.errors import PacelineError, PeerLost, ProtocolError
from paceline_core.lifecycle import limits

JournalEntries = list[tuple[int, Any]]  # The (worker, journal entry) pairs of one type.
JournalHandlers = Mapping[type[Entry], Callable[[JournalEntries], object]]
log = logging.getLogger("paceline")


class ReturningWorkers:
    """The workers that reconnect to a replacement coordinator.

    `restore` maps each type of journal entry to its handler. `waits` is False for a training's first coordinator.

    A worker that has already finished does not reconnect. It is assumed finished if the others had met it and it stays
    away for the grace period: a lost worker would break the ring, and the others would report that.

    Connection threads collect the journals. The last of them applies all, or the main thread does.
    """

    def __init__(self, membership: Membership, waits: bool, restore: JournalHandlers) -> None:
        self._membership = membership
        self._waits = waits
        self._handlers = restore
        self._journals: dict[int, list[Entry]] = {}
        self._ring = 0  # The newest ring generation that any worker knows.
        self.without: dict[int, int] = {}  # Workers missing from that ring, each with the first incarnation to admit.
        self._met: float | None = None  # When the first worker that had completed the rendezvous reconnected.

    def after_journal(self, handler: Handler, waits_for_all: bool = False) -> Handler:
        """Wrap `handler` so that a worker first replays its journal and, optionally, waits for all other journals."""

        def serve(channel: Channel, hello: Header, request: dict[str, Any]) -> None:
            if self._waits:
                self._membership.connected(hello.worker, hello.incarnation)
                try:
                    self._handle(hello, _read_journal(channel), request)
                    if waits_for_all:
                        self._wait_for_all(channel)
                finally:
                    self._membership.disconnected(hello.worker)
            handler(channel, hello, request)

        return serve

    def absent(self) -> set[int]:
        """Return the workers that have not reconnected within the grace period."""
        with self._membership.changed:
            if self._met is None or time.monotonic() < self._met + self._membership.grace:
                return set()
            return self._membership.never_connected()

    def snapshot_source(self, worker: int) -> int:
        """Return the rank whose snapshot the previous coordinator chose for a worker that it had admitted."""
        with self._membership.changed:
            rings = [entry for entry in self._journals.get(worker, ()) if isinstance(entry, RingFormed)]
        return next((ring.snapshot_source for ring in rings if ring.snapshot_source is not None), worker)

    def poll(self) -> None:
        """Apply the journals once no more workers are expected. Must be called regularly."""
        with self._membership.changed:
            known = self._journals.keys() | self.absent() | self.without.keys()
            if not self._waits or len(known) < self._membership.world_size:
                return
            self._waits = False
            for kind, take in self._handlers.items():
                journal = [(w, entry) for w, entries in sorted(self._journals.items()) for entry in entries]
                try:
                    take([(worker, entry) for worker, entry in journal if isinstance(entry, kind)])
                except (*UNREADABLE, PacelineError) as error:
                    log.warning(
                        "could not restore all of the previous coordinator's state: %s: %r", kind.__name__, error
                    )
            log.info("the workers have reconnected, and this coordinator has replaced the lost one")
            self._membership.changed.notify_all()

    def _handle(self, hello: Header, entries: list[Entry], request: dict[str, Any]) -> None:
        with self._membership.changed:
            if self._membership.is_newest(hello.worker, hello.incarnation):
                self._journals[hello.worker] = entries
                self._learn_ring(entries)
                if any(isinstance(entry, WorkersMet) for entry in entries):
                    self._met = self._met or time.monotonic()
                    self._learn_model(request)
        self.poll()

    def _learn_ring(self, entries: list[Entry]) -> None:
        for entry in entries:
            if isinstance(entry, RingFormed) and entry.generation > self._ring:
                self._ring = entry.generation
                self.without = entry.without

    def _learn_model(self, request: dict[str, Any]) -> None:
        """Adopt a returning worker's signature as worker 0's. They matched earlier, and worker 0 may have exited."""
        with suppress(ProtocolError):  # A store connection has no signature, and the handler reports a bad one.
            self._membership.adopt_model(parse(request, ModelHello).model())

    def _wait_for_all(self, channel: Channel) -> None:
        membership = self._membership
        if not membership.wait_or_fail(lambda: not self._waits, membership.timeout, channel):
            names = worker_names(membership.never_connected())
            raise PeerLost(f"waited {limits.words(membership.timeout)} for {names} to reconnect")


def _read_journal(channel: Channel) -> list[Entry]:
    """Request a worker's journal and return its entries. Raises ProtocolError, PeerLost."""
    channel.reply(FrameKind.AGAIN)
    entries = list[Entry]()
    more = True
    while more:
        part = parse(channel.control(FrameKind.AGAIN), JournalPart)
        for entry in part.entries:
            try:
                entries += parse([entry], list[Entry], "journal entry")
            except ProtocolError as error:  # The others may be enough.
                log.warning("could not restore all of the previous coordinator's state: %s", error)
        more = part.more
    return entries
