"""A coordinator that takes a lost one's place: workers come back to it, and each tells again what that one knew.

They go on training meanwhile. What they ask waits until all have told, because an answer may need what another knows.
"""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from paceline.model_signature import Signature
from paceline.server.membership.acceptor import Handler
from paceline.server.membership.membership import Membership
from paceline.wire.channel import Channel
from paceline.wire.frames import UNREADABLE, FrameKind, Header
from paceline_core import limits
from paceline_core.errors import PacelineError, PeerLost, ProtocolError

Entry = dict[str, Any]
Retold = list[tuple[int, Entry]]  # workers, and what they tell of one kind
log = logging.getLogger("paceline")


class ReturningWorkers:
    """`go_on` has who takes over what is told, by its kind. The first coordinator of a training `waits` for nobody.

    Who had come to its end before does not come back. That is known of a worker when others had met it and it does not
    come within some seconds: a lost one would break the ring, and the others would say so.
    """

    def __init__(self, membership: Membership, waits: bool, go_on: Mapping[str, Callable[[Retold], object]]) -> None:
        self._membership, self._waits, self._go_on = membership, waits, go_on
        self._told: dict[int, list[Entry]] = {}
        self._ring = 0  # the newest generation that one of them knows
        self.without: dict[int, int] = {}  # whom it is without, and which process of each is let in again
        self._met: float | None = None  # when the first came back that had met all others

    def first(self, handler: Handler, asks: bool = False) -> Handler:
        """Have a worker tell before `handler` serves it; one that `asks` waits for the others too."""

        def serve(channel: Channel, hello: Header, asked: Entry) -> None:
            if self._waits:
                self._membership.connected(hello.worker, hello.incarnation)
                try:
                    self._hear(hello, _told(channel), asked)
                    if asks:
                        self._wait_for_all(channel)
                finally:
                    self._membership.disconnected(hello.worker)
            handler(channel, hello, asked)

        return serve

    def absent(self) -> set[int]:
        """Workers that do not come back."""
        with self._membership.changed:
            if self._met is None or time.monotonic() < self._met + self._membership.grace:
                return set()
            return set(range(self._membership.world_size)) - self._membership.here

    def look(self) -> None:
        """Now and then: go on when nobody else is to come."""
        with self._membership.changed:
            known = self._told.keys() | self.absent() | self.without.keys()
            if not self._waits or len(known) < self._membership.world_size:
                return
            self._waits = False
            for kind, take in self._go_on.items():
                told = [(w, entry) for w, entries in sorted(self._told.items()) for entry in entries]
                try:
                    take([(worker, entry) for worker, entry in told if entry.get("op") == kind])
                except (*UNREADABLE, PacelineError) as error:
                    log.warning("what the coordinator before knew is not all known: %s: %r", kind, error)
            log.info("the workers have come back to this coordinator, and it goes on in the place of a lost one")
            self._membership.changed.notify_all()

    def _hear(self, hello: Header, told: list[Entry], asked: Entry) -> None:
        with self._membership.changed:
            if self._membership.is_newest(hello.worker, hello.incarnation):
                self._told[hello.worker] = told
                self._know_ring(told)
                if any(entry.get("op") == "met" for entry in told):
                    self._met = self._met or time.monotonic()
                    self._know_model(asked)
        self.look()

    def _know_ring(self, told: list[Entry]) -> None:
        with suppress(*UNREADABLE):  # look() says it
            for entry in told:
                if entry.get("op") == "regroup" and (generation := int(entry["generation"])) > self._ring:
                    without = {int(worker): int(incarnation) for worker, incarnation in entry["without"].items()}
                    self._ring, self.without = generation, without

    def _know_model(self, asked: Entry) -> None:
        """Who had met the others trains worker 0's model, and that one may have ended."""
        with suppress(*UNREADABLE):  # of a store's connection; and of a bad one the handler says it
            self._membership.signatures.setdefault(0, Signature.from_json(asked["signature"]))
            self._membership.changed.notify_all()

    def _wait_for_all(self, channel: Channel) -> None:
        membership = self._membership
        membership.wait_for(lambda: not self._waits or membership.failure is not None, membership.patience, channel)
        if membership.failure is not None:
            raise membership.failure
        if self._waits:
            names = ", ".join(membership.missing())
            raise PeerLost(f"waited {limits.words(membership.patience)} for {names} to come back")


def _told(channel: Channel) -> list[Entry]:
    """Ask a worker for what it knows. Raises ProtocolError, PeerLost."""
    channel.send_json(Header(FrameKind.AGAIN, channel.training), {})
    told, more = list[Entry](), True
    while more:
        part = channel.control(FrameKind.AGAIN)
        try:
            told += [dict(entry) for entry in part["told"]]
            more = bool(part["more"])
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"an AGAIN that cannot be read: {error}") from error
    return told
