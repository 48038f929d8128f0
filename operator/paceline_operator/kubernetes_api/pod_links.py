"""Keep a connection to each running pod's entrypoint, which reports on it when its processes end or restart.

An idle link costs nothing, and no pod is polled. While a training makes no steps, the links also carry its pods'
probes of each other. They also carry the state of the training's record, the training's events, and signed orders.
`paceline_core/lifecycle/in_place.py` describes the contract.
"""

import asyncio
import logging
import resource
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from paceline_core.lifecycle import signatures
from paceline_core.lifecycle.in_place import (
    EVENTS,
    EVENTS_BYTES,
    ORDER,
    PROBE,
    RELEASE,
    ProbeResult,
    RecordState,
    Report,
)
from paceline_core.manifest.cluster_rules import LINK_PORT
from paceline_core.manifest.record_policy import WITNESSES
from paceline_core.story.events import Events
from paceline_credentials.orders import OrderSigner
from paceline_operator import clock
from paceline_operator.decisions.in_place import Received
from paceline_operator.inputs.contacts import FRESH_SECONDS, ROUND_SECONDS, AddressProbe
from paceline_operator.inputs.persisted_state import backoff
from paceline_operator.inputs.pod_view import Pod
from paceline_operator.kubernetes_api.cluster import Key
from paceline_operator.kubernetes_api.namespace_limit import NamespaceLimit

MAX_LINKS = 4096  # One namespace gets half of them. A pod without a link is recreated instead of restarted.
CONNECTING = 64
CONNECTING_OF_ONE_NAMESPACE = 32
ANSWER_SECONDS = 3.0
LINKING_SECONDS = 5.0  # Decisions wait this long at most for a new link's first report.
# An entrypoint takes a moment to listen.
FIRST_RETRY_SECONDS = 0.25
LONGEST_RETRY_SECONDS = 60.0
REPORT_SECONDS = 0.1  # The least time between two reports of one pod. Pods are not trusted.
LONGEST_REPORT = 32 << 10  # Bytes. A termination message has 4,096 characters.
# A vanished pod is noticed after 16 s. Keepalive pauses while a request is unacknowledged, so that has a limit too.
KEEP_ALIVE = {"TCP_KEEPIDLE": 7, "TCP_KEEPINTVL": 3, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 14_000}
log = logging.getLogger("paceline.operator")


@dataclass(frozen=True)
class Links:
    """The latest reports from the entrypoints of one training, by pod UID.

    Only `record_states` includes the pods that take no orders.
    """

    reports: Mapping[str, Received] = field(default_factory=dict)  # A report outlives its connection.
    linked: frozenset[str] = frozenset()
    is_linking: bool = False
    probes: Sequence[AddressProbe] = ()
    record_states: Mapping[str, RecordState] = field(default_factory=dict)


@dataclass
class _Link:
    """The connection to one pod, which a task keeps open."""

    uid: str
    ip: str
    new_until: float  # Monotonic time. 0 after the first try.
    signing_key: str = ""
    task: asyncio.Task[None] | None = None
    writer: asyncio.StreamWriter | None = None  # Set from a connection's first report until it breaks.
    received: Received | None = None
    is_released: bool = False  # Over the current connection.
    events: Events | None = None  # The last that were sent over the current connection.
    asked: dict[str, float] = field(default_factory=dict)  # When each unanswered probe was requested, by address.
    last_asked: dict[str, float] = field(default_factory=dict)  # The same for answered ones too.
    probes: dict[str, AddressProbe] = field(default_factory=dict)  # By address.


class PodLinks:
    """The links to all pods. `changed` is called when one has news. Links exist only while `run` does."""

    def __init__(self, changed: Callable[[Key], None], most: int = MAX_LINKS) -> None:
        self._changed = changed
        self._most = most
        self._links: dict[Key, dict[str, _Link]] = {}
        self._counts = Counter[str]()  # By namespace.
        self._connecting = NamespaceLimit(CONNECTING, CONNECTING_OF_ONE_NAMESPACE)
        self._tasks: asyncio.TaskGroup | None = None
        self._signer = OrderSigner()

    @property
    def order_key(self) -> str:
        """Return the public key with which pods check the orders on their links."""
        return self._signer.key

    async def run(self) -> None:
        """Keep the links open until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                await asyncio.Event().wait()
            finally:
                self._tasks = None

    def follow(
        self,
        key: Key,
        pods: Sequence[Pod],
        releases: bool,
        events: Events | None = None,
        has_record: bool = False,
        keeps_workers: bool = False,
        signing_key: str = "",
    ) -> Links:
        """Link to those of a training's pods that take orders and run, and return what they have reported.

        If `releases` is True, tell them that no restart will follow, except the workers with `keeps_workers`. The
        control server is sent the `events`. With a record, all pods get links, and its witnesses get the events too.
        """
        if self._tasks is None:
            return Links()
        running = {p.uid: p for p in pods if p.phase == "Running" and p.ip}
        has_news = {uid for uid, p in running.items() if events is not None and not p.is_worker and p.ordinal == 0}
        wanted = {uid: p.ip for uid, p in running.items() if p.ip and (p.order or has_record or uid in has_news)}
        links = self._links.setdefault(key, {})
        for uid in links.keys() - wanted.keys():
            self._close(key, uid)
        now = time.monotonic()
        room = min(self._most - self._counts.total(), self._most // 2 - self._counts[key.namespace])
        for uid in [uid for uid in wanted if uid not in links][:room]:
            links[uid] = _Link(uid, wanted[uid], now + LINKING_SECONDS)
            self._counts[key.namespace] += 1
        for link in links.values():
            link.signing_key = signing_key
            if link.task is None or link.task.done():  # kopf cancels all tasks when its watches restart.
                link.task = self._tasks.create_task(self._keep_open(key, link))
            pod = running[link.uid]
            if events is not None and pod.replica in WITNESSES:
                _send_events(link, events)  # Before the release, after which a waiting pod exits.
            is_due = releases and pod.order is not None and not (keeps_workers and pod.is_worker)
            if is_due and link.writer is not None and not link.is_released:
                link.writer.write(RELEASE)
                link.is_released = True
        reports = {uid: link.received.report for uid, link in links.items() if link.received is not None}
        ordered = {uid: link for uid, link in links.items() if running[uid].order is not None}
        return Links(
            reports={uid: link.received for uid, link in ordered.items() if link.received is not None},
            linked=frozenset(uid for uid, link in ordered.items() if link.writer is not None),
            is_linking=any(now < link.new_until for link in ordered.values()),
            probes=tuple(probe for link in ordered.values() for probe in link.probes.values()),
            record_states={uid: report.record for uid, report in reports.items() if report.record is not None},
        )

    def send_order(self, key: Key, uid: str, order: str) -> None:
        """Send a pod the order that its annotation already has."""
        if link := self._links.get(key, {}).get(uid):
            _send(link, ORDER + self._signer.signed(uid.encode(), order.encode()) + b"\n")

    def probe(self, key: Key, requests: Sequence[tuple[str, str]]) -> None:
        """Ask pods, by UID, to probe addresses. A probe that is under way or has just ended is not repeated."""
        now = clock.now()
        links = self._links.get(key, {})
        for each in links.values():  # A pod may never answer.
            each.asked = {address: at for address, at in each.asked.items() if abs(now - at) < FRESH_SECONDS}
            each.probes = {address: p for address, p in each.probes.items() if abs(now - p.at) < FRESH_SECONDS}
            each.last_asked = {address: at for address, at in each.last_asked.items() if abs(now - at) < FRESH_SECONDS}
        for uid, address in requests:
            if (link := links.get(uid)) is None:
                continue
            last = link.probes.get(address)
            is_due = last is None or now >= link.last_asked.get(address, 0.0) + ROUND_SECONDS / 2
            if link.writer is not None and is_due and address not in link.asked:
                link.asked[address] = link.last_asked[address] = now
                link.writer.write(PROBE + address.encode() + b"\n")

    def forget(self, key: Key) -> None:
        """Close a training's links."""
        for uid in list(self._links.get(key, ())):
            self._close(key, uid)
        self._links.pop(key, None)

    def _close(self, key: Key, uid: str) -> None:
        link = self._links[key].pop(uid)
        self._counts[key.namespace] -= 1
        if not self._counts[key.namespace]:
            del self._counts[key.namespace]
        if link.task is not None:
            link.task.cancel()

    async def _keep_open(self, key: Key, link: _Link) -> None:
        tries = 0
        while True:
            opened = time.monotonic()
            try:
                await self._listen(key, link)
            except (OSError, ValueError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
                log.debug("%s: no link to %s: %r", key, link.ip, error)
            finally:
                if link.writer is not None or link.new_until:
                    link.writer = None
                    link.new_until = 0.0
                    self._changed(key)
            tries = 1 if time.monotonic() > opened + LONGEST_RETRY_SECONDS else tries + 1
            await asyncio.sleep(backoff(tries, FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS))

    async def _listen(self, key: Key, link: _Link) -> None:
        """Connect, and take reports until the connection breaks, which raises."""
        writer = None
        try:
            async with self._connecting.turn(key.namespace), asyncio.timeout(ANSWER_SECONDS):
                reader, writer = await asyncio.open_connection(link.ip, LINK_PORT, limit=LONGEST_REPORT)
                _keep_alive(writer.get_extra_info("socket"))
                writer.write(f"{link.uid}\n".encode())
                if link.signing_key:
                    writer.write(signatures.link_password(link.signing_key, link.uid.encode()) + b"\n")
                line = await reader.readuntil()
            link.is_released = False
            link.events = None
            while True:
                report = Report.parse(line)
                if report is None:
                    raise ValueError("its report is invalid")
                link.received = Received(report, clock.now())
                link.writer = writer
                link.new_until = 0.0
                self._changed(key)
                await asyncio.sleep(REPORT_SECONDS)
                while await _take_probe(link, line := await reader.readuntil(), lambda: self._changed(key)):
                    pass
        finally:
            if writer is not None:
                writer.close()


def _send_events(link: _Link, events: Events) -> None:
    """Send events that are new to a pod that takes them."""
    if link.received and link.received.report.takes_events and link.writer is not None and link.events != events:
        link.events = events
        _send(link, EVENTS + msgspec.json.encode(events) + b"\n")


def _send(link: _Link, line: bytes) -> None:
    """Send a line, unless the pod has too much left to read. It must not fill the operator's memory."""
    if link.writer is not None and len(line) + link.writer.transport.get_write_buffer_size() <= EVENTS_BYTES:
        link.writer.write(line)


async def _take_probe(link: _Link, line: bytes, on_failure: Callable[[], None]) -> bool:
    """Keep the result of a probe. Return False if the line is none."""
    result = ProbeResult.parse(line)
    if result is None:
        return False
    asked_at = link.asked.pop(result.address, None)
    if asked_at is None:  # It is too late, or the pod floods the operator.
        await asyncio.sleep(REPORT_SECONDS)
        return True
    before = link.probes.get(result.address)
    since = None if result.answers else (before and before.failing_since) or asked_at
    link.probes[result.address] = AddressProbe(link.uid, result.address, clock.now(), since)
    if not result.answers:  # The next probe or the decision follows at once.
        on_failure()
    return True


def affordable_links() -> int:
    """Raise the limit on open files as far as it may go, and return the number of links that it has room for."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return min(MAX_LINKS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2)


def _keep_alive(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEP_ALIVE.items() if sys.platform == "linux" else ():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
