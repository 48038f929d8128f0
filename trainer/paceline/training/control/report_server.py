"""Receive the workers' step reports, states and leave messages.

The acceptor calls `serve` in a new thread for each report connection. It checks the worker's model, admits a
replacement or fails the training if that cannot resume, and answers the HELLO with READY. It then handles one frame at
a time:

* REPORT gets READY once it is counted. A report that arrives again after a reconnect gets READY too, but is ignored.
* An empty SNAPSHOT requests the state to resume from. The reply is KEPT with a lost worker's snapshot if there is one,
  and otherwise SNAPSHOT with the checkpoint's state, which may be empty.
* Any other SNAPSHOT is the worker's state for a checkpoint, or the reason why it has none. It gets READY once the
  checkpoint controller has it, which does not mean that the checkpoint is written.
* KEPT is a snapshot for a replacement, and gets READY once it is stored.
* LEAVE gets READY, and only then does the training stop waiting for the worker, which may make the server exit.
* CLOCK gets VALUE with the server's time. Any other frame is read and gets no reply.

A snapshot for a replacement counts as stored once it is in this server's memory and has been passed to the mirror, if
there is one. `Membership` then records its step and time.

Snapshots and report numbers are kept by worker, so they outlive a connection. A closed connection is only recorded in
`Membership`, which decides whether the worker is lost. A frame from an outdated incarnation is refused.
"""

import mmap
import tempfile
import threading
from collections.abc import Callable, Collection, Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Protocol

from paceline.base.terminal.text import printable
from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import REFUSED, SNAPSHOT_LIMIT, UNREADABLE, FrameKind, Header
from paceline.base.transport.messages import parse
from paceline.diagnosis.observe.log_reader import checked
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.training.checkpoint.commit import LAST, REASON_LENGTH
from paceline.training.checkpoint.storage.checkpoint_folder import reason
from paceline.training.control import divergence, worker_loss
from paceline.training.control.checkpoint_controller import CheckpointController
from paceline.training.control.checksum_comparison import ChecksumComparison
from paceline.training.control.messages import NAME_LENGTH, Checksums, Leave, ReportHello, StepsReport
from paceline.training.control.plane import ControlPlane
from paceline.training.control.snapshot_store import ANY
from paceline.training.control.worker_loss import Admission
from paceline_core.errors import CheckpointDamaged, NotFinite, ProtocolError, UsageError, WeightsDiffer

STATE_BYTES = 64 << 20  # A worker's checkpoint state above this size is held in a file instead of in memory.
STATES_AT_ONCE = 4  # The most resume states held in memory while they are sent to workers.


class SnapshotMirror(Protocol):
    """The interface of a second location for workers' snapshots: another server, or files in the run folder."""

    def store(self, header: Header, data: bytes) -> None:
        """Store a worker's snapshot. Empty `data` discards its snapshots."""

    def left(self, worker: int, data: bytes) -> None:
        """Handle the final state of a worker that has finished."""


@dataclass(eq=False, repr=False)
class ReportServer:
    """The control server's handler for the connections from the workers' `ControlClient`s.

    Each report connection's thread runs `serve`. `leave` stops the training from waiting for a finished worker, and
    `decided_steps` returns a worker's number of decided steps, or 0 if that is the update count.
    """

    plane: ControlPlane
    _: KW_ONLY
    leave: Callable[[int, int], None]
    fail: Callable[[Exception], None]
    states: CheckpointController
    decided_steps: Callable[[int], int]
    mirror: SnapshotMirror | None
    # Returns the rank whose snapshot a worker resumes from.
    snapshot_source: Callable[[int], int] = lambda worker: worker

    def __post_init__(self) -> None:
        self._membership = membership = self.plane.membership
        self._statistics = self.plane.statistics
        self._snapshots = self.plane.snapshots  # Set if lost workers are replaced.
        self._checksums = ChecksumComparison(membership.world_size)
        self._last_report: dict[int, tuple[int, int]] = {}  # By worker: its incarnation and last report number.
        self._first_incarnation: dict[int, int] = {}  # By worker. In a cluster, it need not be 0.
        self._chosen: dict[tuple[int, int], bytes] = {}  # The snapshot to resume from, by worker and incarnation.
        self._locks = [threading.Lock() for _ in range(membership.world_size)]  # One per worker.
        self._states_at_once = threading.Semaphore(STATES_AT_ONCE)

    def serve(self, channel: Channel, hello: Header, request: dict[str, Any]) -> None:
        """Serve one worker until it leaves."""
        introduction = parse(request, ReportHello)
        signature = introduction.model()
        worker = hello.worker
        self._first_incarnation.setdefault(worker, hello.incarnation)
        self._membership.connected(worker, hello.incarnation)
        self._membership.reports_opened(worker, hello.incarnation)
        if self._membership.replaced:
            channel.notice_soon()
        try:
            self._membership.agree(worker, signature, channel)
            self._admit(worker, hello.incarnation)
            self._membership.joined(worker, introduction.total_steps)
            channel.reply(FrameKind.READY)
            if introduction.port:
                self._membership.watch_process(worker, hello.incarnation, channel.peer_host(), introduction.port)
            self._listen(channel, worker)
        finally:
            is_lost = channel.has_vanished and self.plane.can_resume(worker)
            self._membership.reports_closed(worker, hello.incarnation, is_lost)
            self._membership.disconnected(worker)

    def compare_weights(self, worker: int, checksums: Iterable[Checksums], gone: Collection[int] = ()) -> None:
        """Compare a worker's checksums with all but the `gone` workers', and fail the training if they differ."""
        try:
            self._checksums.record(worker, checksums, gone)
        except WeightsDiffer as error:
            self.fail(WeightsDiffer(divergence.explain(str(error), self._membership)))

    def _admit(self, worker: int, incarnation: int) -> None:
        """Admit a process if it is a replacement, or fail so that all workers restart."""
        snapshots = self._snapshots
        if snapshots is None or not snapshots.begins(worker, incarnation):
            return
        has_snapshot = bool(snapshots.of(worker, incarnation, self._updates(worker)))
        match worker_loss.admission(self._membership.members[worker], self.plane.situation(), has_snapshot):
            case Admission.RESTART_ALL:
                self.fail(worker_loss.lost(worker))
            case Admission.RESUME:
                self._statistics.worker_replaced()
                self.states.replaced(worker, lambda step: snapshots.at(worker, step))

    def _updates(self, worker: int) -> int:
        return self.decided_steps(worker) or self._statistics.version

    def _listen(self, channel: Channel, worker: int) -> None:
        while True:
            header = channel.header(idle=True)
            self._membership.check_newest(worker, header.incarnation)
            match header.kind:
                case FrameKind.SNAPSHOT | FrameKind.KEPT:
                    self._take_state(channel, header)
                case FrameKind.REPORT:
                    self._take_report(header, channel.message(header, StepsReport))
                    channel.reply(FrameKind.READY)
                case FrameKind.LEAVE:
                    self._take_leave(channel, header, channel.message(header, Leave))
                case FrameKind.CLOCK:
                    control_link.answer_clock(channel, header)
                case _:
                    channel.json(header)  # A journal that this server did not request.

    def _take_state(self, channel: Channel, header: Header) -> None:
        if not header.nbytes and header.kind is FrameKind.SNAPSHOT:
            self._send_state(channel, header)
            return
        if header.kind is FrameKind.KEPT:
            if header.nbytes > SNAPSHOT_LIMIT:
                raise ProtocolError("too_large", f"a snapshot of {header.nbytes} bytes; the limit is {SNAPSHOT_LIMIT}")
            self.store_snapshot(header, bytes(channel.bytes(header)))
        else:
            self._add_state(header, _state(channel, header))
        channel.reply(FrameKind.READY)

    def _add_state(self, header: Header, state: bytes | memoryview | str) -> None:
        self.states.add_worker_state(header.worker, header.step, state)
        if self.mirror is not None and header.step == LAST and isinstance(state, bytes):
            self.mirror.left(header.worker, state)

    def store_snapshot(self, header: Header, data: bytes) -> None:
        """Store a worker's snapshot. Empty `data` discards its snapshots."""
        if self._snapshots is not None:
            self._chosen.pop((header.worker, header.incarnation), None)
            self._snapshots.record(header, data)
            if self.mirror is not None:
                self.mirror.store(header, data)
            self._membership.snapshot_stored(header.worker, header.step if data else None)

    def _send_state(self, channel: Channel, header: Header) -> None:
        """Send a worker the state to resume from: a snapshot if there is one, otherwise the checkpoint's."""
        process = header.worker, header.incarnation
        if snapshot := self._chosen.get(process) or self._snapshot_for(*process):
            channel.send(Header(FrameKind.KEPT, channel.training), (memoryview(snapshot),))
            return
        before = self._statistics.workers[header.worker]
        with self._states_at_once:
            try:
                saved = self.states.worker_state(header.worker)
            except CheckpointDamaged:  # The checkpoint may have been pruned since.
                if not (before.applied or before.rejected):
                    raise
                saved = b""
            channel.send(Header(FrameKind.SNAPSHOT, channel.training), (memoryview(saved),))

    def choose_snapshot(self, worker: int, incarnation: int) -> None:
        """Choose and keep a replacement's snapshot now, because the others may advance before it requests one."""
        self._chosen = {process: snapshot for process, snapshot in self._chosen.items() if process[0] != worker}
        self._chosen[worker, incarnation] = self._snapshot_for(worker, incarnation)

    def _snapshot_for(self, worker: int, incarnation: int) -> bytes:
        if self._snapshots is None:
            return b""
        other = self.snapshot_source(worker)
        return self._snapshots.of(other, incarnation if other == worker else ANY, self._updates(worker))

    def _take_report(self, header: Header, report: StepsReport) -> None:
        """Count a report once, however often it is resent."""
        if header.step < 1:
            raise ProtocolError("bad_step", "reports are counted from 1")
        with self._locks[header.worker]:
            if (header.incarnation, header.step) > self._last_report.get(header.worker, (0, 0)):
                self._count(header.worker, report)
                self._last_report[header.worker] = header.incarnation, header.step

    def _take_leave(self, channel: Channel, header: Header, leave: Leave) -> None:
        worker = header.worker
        try:
            if leave.steps is not None:
                self.plane.record_share(worker, leave.steps, header.incarnation > self._first_incarnation[worker])
        except UsageError as error:
            self.fail(error)
        is_newest = self._membership.is_newest(worker, header.incarnation)
        if is_newest:
            self._membership.script_ended(worker, leave.done)
            self._check_finite()  # A finished worker's reports are no longer waited for.
        channel.reply(FrameKind.READY)
        if is_newest:
            self.leave(worker, header.incarnation)

    def _check_finite(self) -> None:
        try:
            self.plane.check_finite()
        except NotFinite as error:
            self.fail(error)

    def _count(self, worker: int, report: StepsReport) -> None:
        record = checked(LogEntry(report.steps, report.facts))
        finiteness = self.plane.finiteness
        self._statistics.worker_resumed(worker, report.resumed_step)
        if report.total_steps:
            self._membership.correct_total(worker, report.total_steps)
        if report.samples is not None:
            self._statistics.diagnosis.add_samples(worker, report.samples.samples())
        try:
            counted = self._statistics.report(worker, record.steps, report.values, record.facts)
        except OSError as error:  # The step log cannot be written.
            self.fail(error)
            return
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"the report's numbers are too large: {error}") from error
        for each in counted:
            for row in each.rows:
                finiteness.record_loss(each.worker, row)
        for group, step, name in report.non_finite_gradients:
            finiteness.record_gradients(group, {worker: (step, printable(name, NAME_LENGTH))})
        for name in report.non_finite_weights:
            finiteness.record_weights(printable(name, NAME_LENGTH))
        self.compare_weights(worker, report.checksums, self._membership.dropped)
        self._check_finite()


def _state(channel: Channel, header: Header) -> bytes | memoryview | str:
    """Receive a worker's checkpoint state, or return why there is none. A large one is mapped from an unnamed file."""
    if header.nbytes <= STATE_BYTES:
        data = bytes(channel.bytes(header))
        return printable(data.decode(errors="replace"), REASON_LENGTH) if header.flags == REFUSED else data
    pieces = channel.pieces(header)
    try:
        with tempfile.TemporaryFile() as file:
            for piece in pieces:
                file.write(piece)
            file.flush()
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    except OSError as error:
        for _ in pieces:
            pass
        return f"{header.nbytes} bytes in {tempfile.gettempdir()} (TMPDIR): {reason(error)}"
