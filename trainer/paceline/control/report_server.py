"""Receive the workers' step reports, states and leave messages."""

import mmap
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from paceline.checkpoint.commit import LAST, REASON_LENGTH
from paceline.checkpoint.storage.checkpoint_folder import reason
from paceline.control import divergence
from paceline.control.checkpoint_controller import CheckpointController
from paceline.control.checksum_comparison import ChecksumComparison
from paceline.control.membership import Membership, lost
from paceline.control.snapshot_store import ANY, SnapshotStore
from paceline.model.signature import Signature
from paceline.telemetry.server import reported_rows
from paceline.telemetry.server.reported_rows import checked, whole
from paceline.telemetry.server.training_status import TrainingStatus
from paceline.terminal.text import printable
from paceline.transport import process_port
from paceline.transport.channel import Channel
from paceline.transport.frames import REFUSED, SNAPSHOT_LIMIT, UNREADABLE, FrameKind, Header, number
from paceline_core.errors import CheckpointDamaged, NotFinite, ProtocolError, UsageError, WeightsDiffer

STATE_BYTES = 64 << 20  # A worker's checkpoint state above this size is held in a file instead of in memory.
STATES_AT_ONCE = 4  # The most resume states held in memory while they are sent to workers.
NAME_LENGTH = 500  # Maximum characters in a tensor's name.


class SnapshotMirror(Protocol):
    """A second location for workers' states: another server, or files in the run folder."""

    def store(self, header: Header, data: bytes) -> None:
        """Store a worker's snapshot. Empty `data` discards its snapshots."""

    def left(self, worker: int, data: bytes) -> None:
        """Handle the final state of a worker that has finished."""


class Reports:
    """The handler for every worker's report connection, on shard 0 or the coordinator."""

    def __init__(
        self,
        membership: Membership,
        training_status: TrainingStatus,
        *,
        left: Callable[[int, int], None],
        fail: Callable[[Exception], None],
        states: CheckpointController,
        snapshots: SnapshotStore | None,
        decided_steps: Callable[[int], int],
        mirror: SnapshotMirror | None,
        snapshot_source: Callable[[int], int] = lambda worker: worker,
    ) -> None:
        self._snapshot_source = snapshot_source  # Returns the rank whose snapshot a worker resumes from.
        self._mirror = mirror
        self._snapshots = snapshots  # Set if lost workers are replaced.
        self._decided_steps = (
            decided_steps  # Returns a worker's number of decided steps; 0 means the same as the update count.
        )
        self._states = states
        self._fail = fail
        self._membership = membership
        self._training_status = training_status
        self._left = left
        self._checksums = ChecksumComparison(membership.world_size)
        self._last_report: dict[int, tuple[int, int]] = {}  # By worker: its incarnation and last report number.
        self._first_incarnation: dict[int, int] = {}  # By worker. In a cluster, it need not be 0.
        self._chosen: dict[tuple[int, int], bytes] = {}  # The snapshot to resume from, by worker and incarnation.
        self._locks = [threading.Lock() for _ in range(membership.world_size)]  # One per worker.
        self._states_at_once = threading.Semaphore(STATES_AT_ONCE)

    def serve(self, channel: Channel, hello: Header, request: dict[str, Any]) -> None:
        """Serve one worker until it leaves."""
        try:
            signature = Signature.from_json(request["signature"])
            total = request.get("total_steps")
            total_steps = None if total is None else whole(total)
            port = process_port.checked(request.get("port", 0))
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"the HELLO has no valid signature: {error}") from error
        worker = hello.worker
        self._first_incarnation.setdefault(worker, hello.incarnation)
        self._membership.connected(worker, hello.incarnation)
        self._membership.reports_opened(worker, hello.incarnation)
        if self._membership.replaced:
            channel.notice_soon()
        try:
            self._membership.agree(worker, signature, channel)
            self._check_snapshot(worker, hello.incarnation)
            self._training_status.state(worker, "training", total_steps)
            channel.send_json(Header(FrameKind.READY, channel.training), {})
            if port:
                self._membership.watch_process(worker, hello.incarnation, channel.peer_host(), port)
            self._listen(channel, worker)
        finally:
            is_lost = channel.has_vanished and self._training_status.replaceable(worker)
            self._membership.reports_closed(worker, hello.incarnation, is_lost)
            self._membership.disconnected(worker)

    def compare_weights(self, worker: int, checksums: Mapping[str, Any]) -> None:
        """Compare a worker's checksums with the others', and fail the training if they differ."""
        try:
            self._checksums.record(worker, [checksums])
        except WeightsDiffer as error:
            self._fail(WeightsDiffer(divergence.explain(str(error), self._membership)))

    def _check_snapshot(self, worker: int, incarnation: int) -> None:
        """Check that a replacement has the snapshot that it needs. If not, fail so that all workers restart."""
        if self._snapshots is None or not self._snapshots.begins(worker, incarnation):
            return
        if worker not in self._membership.started:  # The previous process had not started either.
            return
        updates = self._decided_steps(worker) or self._training_status.version
        has_snapshot = bool(self._snapshots.of(worker, incarnation, updates))
        status = self._training_status
        if not self._snapshots.required and (not status.has_gathered or (status.can_replay_calls and has_snapshot)):
            return
        if not (has_snapshot or status.has_done_nothing(worker)) or not status.replaceable(worker):
            self._fail(lost(worker))
            return
        self._training_status.replaced()
        self._states.replaced(worker, lambda step: self._snapshots.at(worker, step) if self._snapshots else None)

    def _listen(self, channel: Channel, worker: int) -> None:
        while True:
            header = channel.header(idle=True)
            self._membership.check_newest(worker, header.incarnation)
            if header.kind in (FrameKind.SNAPSHOT, FrameKind.KEPT):
                self._take_state(channel, header)
                continue
            value = channel.json(header)
            if header.kind is FrameKind.REPORT:
                self._take_report(header, value)
                channel.send_json(Header(FrameKind.READY, channel.training), {})
            elif header.kind is FrameKind.CLOCK:
                channel.send_json(Header(FrameKind.VALUE, channel.training), {"time": time.time()})
            elif header.kind is FrameKind.LEAVE:
                self._check_share(worker, header.incarnation, value.get("steps"))
                self._take_leave(channel, worker, header.incarnation, done=value.get("done") is True)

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
        channel.send_json(Header(FrameKind.READY, channel.training), {})

    def _add_state(self, header: Header, state: bytes | memoryview | str) -> None:
        self._states.add_worker_state(header.worker, header.step, state)
        if self._mirror is not None and header.step == LAST and isinstance(state, bytes):
            self._mirror.left(header.worker, state)

    def store_snapshot(self, header: Header, data: bytes) -> None:
        """Store a worker's snapshot. Empty `data` discards its snapshots."""
        if self._snapshots is not None:
            self._chosen.pop((header.worker, header.incarnation), None)
            self._snapshots.record(header, data)
            if self._mirror is not None:
                self._mirror.store(header, data)
            self._training_status.kept(header.worker, header.step if data else None)

    def _send_state(self, channel: Channel, header: Header) -> None:
        """Send a worker the state to resume from: a snapshot if there is one, otherwise the checkpoint's."""
        process = header.worker, header.incarnation
        if snapshot := self._chosen.get(process) or self._snapshot_for(*process):
            channel.send(Header(FrameKind.KEPT, channel.training), (memoryview(snapshot),))
            return
        before = self._training_status.workers[header.worker]
        with self._states_at_once:
            try:
                saved = self._states.worker_state(header.worker)
            except CheckpointDamaged:  # The checkpoint may have been pruned since.
                if not (before.applied or before.rejected):
                    raise
                saved = b""
            channel.send(Header(FrameKind.SNAPSHOT, channel.training), (memoryview(saved),))

    def choose_snapshot(self, worker: int, incarnation: int) -> None:
        """Choose a replacement's snapshot now, because the others move on before it requests one."""
        self._chosen = {process: snapshot for process, snapshot in self._chosen.items() if process[0] != worker}
        self._chosen[worker, incarnation] = self._snapshot_for(worker, incarnation)

    def _snapshot_for(self, worker: int, incarnation: int) -> bytes:
        if self._snapshots is None:
            return b""
        other = self._snapshot_source(worker)
        updates = self._decided_steps(worker) or self._training_status.version
        return self._snapshots.of(other, incarnation if other == worker else ANY, updates)

    def _take_report(self, header: Header, value: dict[str, Any]) -> None:
        """Count a report once, however often it is resent."""
        if header.step < 1:
            raise ProtocolError("bad_step", "reports are counted from 1")
        with self._locks[header.worker]:
            if (header.incarnation, header.step) > self._last_report.get(header.worker, (0, 0)):
                self._count(header.worker, value)
                self._last_report[header.worker] = header.incarnation, header.step

    def _take_leave(self, channel: Channel, worker: int, incarnation: int, done: bool) -> None:
        newest = self._membership.is_newest(worker, incarnation)
        if newest:
            self._membership.unwatch_process(worker)
            self._training_status.finishes(worker, done)
            self._check_finite()
        channel.send_json(Header(FrameKind.READY, channel.training), {})
        if newest:
            self._left(worker, incarnation)
            self._membership.leave(worker, incarnation)

    def _check_share(self, worker: int, incarnation: int, steps: Any) -> None:
        """Record the steps of a worker that leaves. A ring's workers send none, because they cannot end early."""
        try:
            if steps is not None:
                self._training_status.record_share(worker, whole(steps), incarnation > self._first_incarnation[worker])
        except UsageError as error:
            self._fail(error)
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"malformed LEAVE: {error}") from error

    def _check_finite(self) -> None:
        """Check for non-finite values again, since a finished worker's reports are not waited for."""
        try:
            self._training_status.check_finite()
        except NotFinite as error:
            self._fail(error)

    def _count(self, worker: int, value: dict[str, Any]) -> None:
        try:
            rows = [checked(row) for row in value["rows"]]
            reported = {name: number(raw) for name, raw in value["reported"].items()}
            self._training_status.record_resumed(worker, whole(value.get("went_on", 0)))
            self._training_status.report(worker, rows, reported)
            for group, step, name in value.get("gradients", ()):
                gradient = reported_rows.group(group), whole(step), printable(str(name), NAME_LENGTH)
                self._training_status.gradient_not_finite(worker, *gradient)
            for name in value.get("not_finite", ()):
                self._training_status.weights_not_finite(printable(str(name), NAME_LENGTH))
            self._checksums.record(worker, value.get("weights", ()), self._membership.dropped)
            self._training_status.check_finite()
        except WeightsDiffer as error:
            self._fail(WeightsDiffer(divergence.explain(str(error), self._membership)))
        except (OSError, NotFinite) as error:  # OSError means that the step log cannot be written.
            self._fail(error)
            return
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"malformed REPORT: {error}") from error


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
