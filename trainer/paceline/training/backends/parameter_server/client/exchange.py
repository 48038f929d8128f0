"""One optimizer's exchange with the parameter servers: join once, then push gradients and pull parameters.

The training thread calls the methods, mostly through the worker's session (session.py). Autograd's threads only queue
buckets of gradients. An exchange passes through these states:

1. Joining. The constructor sends a JOIN on every connection, and installs the parameters of the answer. Worker 0
   supplies the initial ones. `resume_after` then sets `number` to the step of the restored snapshot, if there is one.
2. Skipping, only in a replacement, after `replace_lost_worker`. While `_is_early` is set, the script has not reached
   the snapshot's data position, so `step` sends nothing and counts nothing. `refetch` ends this state.
3. Replaying, only in a replacement. While `steps_to_replay` is above 0, `step` counts a step that the lost worker has
   already made, but sends nothing. The last such step calls `refetch`, which discards the script's local changes.
4. Pushing. The backward pass sends buckets early. `push` sends the rest, the script's changes to parameters and
   buffers, and a COMMIT. `take` waits for the answers and installs the new parameters, even if the servers have
   rejected the gradient. `step` calls one after the other; local steps may train between the two.
5. Leaving. In the lowest rank, `leave` sends what the script has changed since its last step. It then disconnects.

`skips_step` is True in states 2 and 3. `_first` is True until the first push is answered. If a replacement has no
snapshot and updates do not wait for all workers, that push omits whatever the script has loaded, because the servers'
state is newer.

A broken connection changes no state here, because shard_connection.py reconnects and repeats the push. Only an error
that it cannot retry reaches the script, from the call that waits for the answers.
"""

import logging
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch

from paceline.base._torch.optimizer_hooks import ADDED_LATE
from paceline.base.parameters import trained_parameters, trains_exactly
from paceline.base.terminal import script_warnings
from paceline.base.transport.frames import FrameKind, Header
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training._torch.grad_scaler import report_overflow, start_scaling, was_unscaled
from paceline.training._torch.tensor_watcher import Changed
from paceline.training.backends.parameter_server.client.gradient_buckets import GradientBuckets
from paceline.training.backends.parameter_server.client.local_optimizer_state import LocalOptimizerState
from paceline.training.backends.parameter_server.client.parameter_targets import Targets
from paceline.training.backends.parameter_server.client.parameter_watcher import ParameterWatcher
from paceline.training.backends.parameter_server.client.server_connections import ServerConnections
from paceline.training.backends.parameter_server.client.shard_connection import (
    Commit,
    PushAnswer,
    ShardConnection,
    answers,
)
from paceline.training.backends.parameter_server.client.table_group import TableGroup
from paceline.training.backends.parameter_server.client.untrained_changes import UntrainedChanges, fits
from paceline.training.backends.parameter_server.messages import PushEnd
from paceline.training.model import optimizers, weight_checksum
from paceline.training.model.description import local_parameters
from paceline.training.model.signature import Signature
from paceline.training.model.table_layout import Ids
from paceline_core.errors import UsageError
from paceline_core.knobs import Encoding
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.reporting.finiteness import NONFINITE
from paceline_core.updates.buckets import Bucket, ShardPlan

SHOWN = 3  # The number of changed parameters that a warning names.
UNSAVED = "this worker's changes after its last step are not saved; only worker-%d's are"
CLIPPED_TWICE = (
    "clip_grad_norm_ was called again before optimizer.step(), but parameter servers clip only the step's final "
    "gradient; if you accumulate gradients, clip once, after the last backward pass"
)
Encode = Callable[[Bucket], list[memoryview]]
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class ModelAndOptimizer:
    """The model and optimizer of one call of paceline.distribute(). Calls are numbered from 0."""

    number: int
    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    signature: Signature


class LocalRound(NamedTuple):
    """The description of the local steps that a push contains; see `PushEnd`. The defaults describe one gradient."""

    weight: float = 1.0
    steps: int = 0
    partial: bool = False
    last: bool = False


ONE_GRADIENT = LocalRound()


@dataclass(frozen=True)
class PendingPush:
    """A push in flight: its commits, the script's parameter changes that it carries, and when sending began."""

    commits: Sequence[Commit]
    changed: Changed
    began: float
    changed_tables: tuple[int, ...] = ()

    @property
    def answer(self) -> PushAnswer | None:
        """Return the first connection's answer once all have been answered, and None until then."""
        futures = [commit.answer for commit in self.commits]
        return futures[0].result() if all(future.done() and future.exception() is None for future in futures) else None

    def wanted(self) -> int:
        """Wait for the servers' answers, and return the number of local steps that they request next, or 0."""
        return max(answer.outcome.local for answer in answers(self.commits))


class Exchange:
    """One optimizer's connection to the parameter servers. `others` are the parameters of earlier optimizers.

    If `is_watched` is True, the script's changes to parameters between steps are applied for all workers. `encode`
    compresses a bucket of gradients. `called` returns the version at which the servers last warned that this worker is
    late. `tables` are the optimizer's embedding tables, if it has any.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        group: ModelAndOptimizer,
        telemetry: WorkerTelemetry,
        phase_hooks: PhaseHooks,
        others: Collection[torch.Tensor] = (),
        is_watched: bool = True,
        encode: Encode | None = None,
        called: Callable[[], int] = lambda: 0,
        tables: TableGroup | None = None,
    ) -> None:
        self.tables = tables
        self.launch = launch
        self.group = group
        self.optimizer = group.optimizer
        self._encode = encode
        self._called = called
        self._greatest_delay = launch.spec.knobs.greatest_delay
        self._metrics = telemetry.metrics
        self._clock = telemetry.clock
        self._slowest_servers = telemetry.machine.slowest_servers
        self._injected_delay = telemetry.injected_delay
        gradients = launch.spec.gradients
        self._plan = group.signature.plan(launch.spec.server.replicas, gradients.bucket_bytes)
        self.parameters = local_parameters(group.optimizer)
        self._trained = trained_parameters(group.optimizer)
        if gradients.encoding is not Encoding.FLOAT32 and tables:
            log.warning("gradients.encoding has no effect on the rows of embedding tables")
        elif gradients.encoding is not Encoding.FLOAT32 and all(p.dtype is not torch.float32 for p in self.parameters):
            log.warning("gradients.encoding has no effect on this optimizer, which has no float32 parameters")
        self._targets = self._new_targets()
        self._connections = ServerConnections(self._plan, gradients.connections, self._connect)
        if tables:
            tables.sources = self._connections.first_lanes
        self.untrained = UntrainedChanges(group.model, group.signature)
        self.untrained.leave_out(others)
        self.version = 0
        self._lowest = 0
        self.local_steps = 0  # The number that the servers request for the next push, if any.
        self.reached = 0  # The lost worker's last applied step.
        self.number = 0  # The number of the optimizer's last step.
        self.shared = 0, 0  # The servers reduce gradients and distribute buffers.
        self._has_snapshot = False  # This process continues from a lost worker's snapshot.
        self._is_early = False  # The script is stepping before it has reached the snapshot's data position.
        self.steps_to_replay = 0  # The steps that remain to be replayed.
        self._first = True  # This process has not sent a step yet.
        self.save_requested = 0  # The checkpoint for which the last answer requests a snapshot, or 0.
        self.save_last = False  # The training ends with that checkpoint.
        self.update_seconds = 0.0  # The latest update on the slowest server, and the last step's pulls.
        self._max_norm = math.inf  # The servers clip the mean gradient of the next step to this norm.
        self._ignored = False
        self._warn_once = script_warnings.WarnOnce()
        # An update averages the gradients of several workers.
        self.is_merged = launch.spec.reduces_in_pod or (launch.world_size > 1 and launch.spec.knobs.quorum != 1)
        self.gradients = self._new_buckets(
            self.parameters,
            group.signature,
            self._plan,
            self._send_bucket,
            phase_hooks.gradient_ready,
            gradients.overlap,
            gradients.on_non_finite.checks_gradients,
            self._is_late,
            self.is_merged,
        )
        self._state = LocalOptimizerState(group.optimizer, self.parameters)
        self._join()
        self._is_watched = is_watched
        self._watcher = ParameterWatcher(lambda: self.parameters if is_watched else ())

    def step(self, local: LocalRound = ONE_GRADIENT, changed: Changed | None = None) -> LastStep:
        """Push this step's gradients, and return when the model holds the parameters for the next forward pass.

        `changed` are the script's changes to parameters, if the caller knows them.
        """
        last = self._replay() if self.skips_step else self.take(self.push(local, changed))
        self._max_norm = math.inf
        return last

    def push(self, local: LocalRound = ONE_GRADIENT, changed: Changed | None = None) -> PendingPush:
        """Start pushing the gradients to the servers. Their memory must not change until `take` returns."""
        if self.number and weight_checksum.due(self.number, None):
            self.untrained.find_missed()
        # All of these are started before any is read, so that the host waits for a device once.
        read_changed = self._start_comparison(changed)
        read_untrained = self.untrained.start_comparison()
        read_scaling = start_scaling(self.optimizer)
        if self.tables:
            self.tables.begin_step(self.optimizer)
        changed_rows = self.tables.changes() if self.tables else {}
        absent, not_finite, late = self.gradients.finish(was_unscaled(self.optimizer))
        checks = self.launch.spec.gradients.on_non_finite.checks_gradients
        rows = self.tables.gradients(checks) if self.tables else None
        if rows and not_finite is None and rows.not_finite is not None:
            not_finite = len(self.parameters) + rows.not_finite
        scaled = read_scaling()
        untrained = read_untrained()
        changed = read_changed()
        settings = self._settings()
        is_lowest = self._lowest == self.launch.ordinal
        if self.is_restarted_replacement and self._first:
            is_lowest = False
            if changed.all or changed_rows or self._state.is_loaded:
                absent = self._discard_loaded(absent, changed)
                changed = Changed([], [])
                changed_rows = {}
        self._push_changed(changed)
        if is_lowest and changed_rows:
            self._push_changed_rows(changed_rows)
        payload = PushEnd(
            absent,
            settings,
            unscale=scaled.unscale,
            found_inf=scaled.found_inf,
            max_norm=self._max_norm if self._max_norm < math.inf else None,
            not_finite=None if scaled.found_inf else not_finite,
            changed=tuple(changed.all),
            certain=tuple(changed.certain),
            changed_tables=tuple(changed_rows),
            has_state=self._state.is_loaded,
            touched=() if is_lowest else tuple(untrained),
            late=late,
            weight=local.weight,
            local=local.steps,
            partial=local.partial,
            last=local.last,
        )
        payload = self._combine(payload, untrained)
        began = time.perf_counter()
        packed = self.untrained.pack(untrained) if is_lowest else {}
        if not self._is_watched:  # Copy them, because the script may continue before they are sent.
            packed = {number: memoryview(bytes(data)) for number, data in packed.items()}
            self.untrained.mark_sent()
        header = self._header(FrameKind.COMMIT)
        if self.tables:  # A gradient is as stale as its oldest prefetched rows.
            header = replace(header, version=self.tables.oldest_version)
        commits = self._send_commits(header, payload, packed, rows.payloads if rows and not late else ())
        return PendingPush(commits, changed, began, payload.changed_tables)

    def take(self, push: PendingPush) -> LastStep:
        """Wait for the answers to a push, and install the parameters."""
        found = self._answers(push.commits)
        self._charge(push.began, found)
        self._find_slowest_server(found)
        if found[0].outcome.reason == NONFINITE:
            report_overflow(self.optimizer)
        self._warn_if_ignored(found[0], push)
        self._install(found)
        self.number = self.number + 1
        self._first = False
        self.save_requested, self.save_last = max((answer.outcome.save, answer.outcome.last) for answer in found)
        return LastStep(found[0].version, found[0].outcome.delay, found[0].accepted, found[0].outcome.reason)

    @property
    def skips_step(self) -> bool:
        """Return True if the next step sends nothing, because this replacement worker is still catching up."""
        return self._is_early or self.steps_to_replay > 0

    def clip_next_step(self, max_norm: float) -> None:
        """Have the servers clip the mean gradient of the next step to at most this norm."""
        if self._max_norm < math.inf:
            self._warn_once(CLIPPED_TWICE)
        self._max_norm = min(self._max_norm, max_norm)

    def resume_after(self, number: int) -> None:
        """Continue the count of steps from a snapshot."""
        self.number = number

    def replace_lost_worker(self, number: int, reached: int = 0, is_early: bool = False) -> None:
        """Replace a lost worker from its snapshot after step `number`, and replay the steps since.

        `reached` is the last step to replay according to a checkpoint, or 0 to use the step that the servers report. If
        `is_early` is True, the steps before `refetch` are skipped too, and not counted.
        """
        self.number = number
        self.steps_to_replay = max(0, (reached or self.reached) - number)
        self._has_snapshot = number > 0
        self._is_early = is_early and number > 0
        self.gradients.set_replaying(self.skips_step)

    def refetch(self) -> None:
        """Fetch parameters and buffers from the servers, discarding the script's local changes."""
        self._is_early = False
        self.gradients.set_replaying(self.skips_step)
        self._state.drop()
        found = self._fetch(self.number, {})
        self._install(found, joining=True)
        self._watcher.compare_whole(found[0].outcome.watched)  # Like the other workers, which have seen these change.
        self._watcher.reset()

    def fetch_optimizer_state(self) -> dict[torch.Tensor, dict[str, Any]] | None:
        """Return the servers' optimizer state, or None while the optimizer holds a state that the script loaded."""
        if self._state.is_loaded:
            return None
        return self._state.unpack(self._connections.fetch_states(self._header(FrameKind.ASK_STATE)))

    def loaded_state(self) -> dict[int, dict[str, Any]] | None:
        """Return the optimizer state that the script has loaded since the last step, by parameter, or None."""
        return self._state.loaded()

    def has_changed_parameters(self) -> bool:
        """Return True if the script has changed a parameter's values since the last step."""
        return bool(self._still_fitting(self._watcher.changes()).certain)

    def leave(self, changed: Changed | None = None) -> None:
        """Send what the script changed after its last step, such as reloading the best weights, and disconnect."""
        if self.skips_step:  # The script ended during the replay, so it has nothing newer than the servers.
            self._connections.close()
            return
        changed_rows = self.tables.changes() if self.tables else {}
        changed = self._still_fitting(changed or self._watcher.changes())
        untrained = self.untrained.changed_at_the_end()
        if not self.launch.spec.knobs.waits_for_all:  # This worker's parameters may be stale.
            changed = Changed(changed.certain, [])
        if self._lowest != self.launch.ordinal:
            if changed.certain or changed_rows:
                log.warning(UNSAVED, self._lowest)
        elif changed.all or untrained or changed_rows:
            settings = self._settings()
            self._push_changed(changed)
            self._push_changed_rows(dict.fromkeys(changed_rows))  # Other workers may still update any row.
            payload = PushEnd(
                [],
                settings,
                changed=tuple(changed.all),
                certain=tuple(changed.certain),
                changed_tables=tuple(changed_rows),
                has_state=self._state.is_loaded,
                final=True,
            )
            answers(self._send_commits(self._header(FrameKind.COMMIT), payload, self.untrained.pack(untrained)))
        self._connections.close()

    @property
    def traffic(self) -> tuple[int, int]:
        """Return the payload bytes sent and received since the start or the last reconnect."""
        return self._connections.traffic

    # PodExchange extends the next six methods, and those that send.

    def prepare_for_second_optimizer(self) -> None:
        """Prepare the first optimizer's exchange for the creation of another."""

    def _new_targets(self) -> Targets:
        return Targets(self.parameters)

    def _new_buckets(self, *arguments: Any) -> GradientBuckets:
        return GradientBuckets(*arguments)

    def _combine(self, payload: PushEnd, untrained: Sequence[int]) -> PushEnd:
        """Return the payload to commit.

        The default is this worker's `payload`; `PodExchange` merges the pod's. `untrained` are the indexes of the
        buffers and frozen parameters that this worker has changed.
        """
        del untrained
        return payload

    def _answers(self, commits: Sequence[Commit]) -> list[PushAnswer]:
        return answers(commits)

    def _install_tensors(self, found: Sequence[PushAnswer]) -> None:
        for answer in found:
            if answer.untrained is not None:
                self.untrained.install(answer.untrained)
        self._targets.finish()

    def _start_comparison(self, known: Changed | None) -> Callable[[], Changed]:
        return self._watcher.start_comparison() if known is None else lambda: known

    def _connect(self, shard: ShardPlan, lane: int) -> ShardConnection:
        def retried() -> None:
            self._metrics.add(metrics.RETRIES, 1, "reset")

        group = self.group
        delay = self._injected_delay
        return ShardConnection(
            self.launch, group.number, group.signature, shard, lane, self._targets, retried, delay, self.tables
        )

    def _join(self) -> None:
        self._targets.load()
        untrained = self.untrained.everything() if self.launch.ordinal == 0 else {}
        self._install(self._fetch(0, untrained), joining=True)
        if self.tables:
            self.tables.drop_initial_rows()

    @property
    def is_restarted_replacement(self) -> bool:
        """Return True in a replacement whose script starts from the beginning."""
        return self.launch.incarnation > 0 and not self.launch.spec.knobs.waits_for_all and not self._has_snapshot

    def _is_late(self) -> bool:
        """Return True if the next gradient would certainly be rejected as stale."""
        return self._greatest_delay is not None and self._called() > self.version + self._greatest_delay

    def _replay(self) -> LastStep:
        """Skip the update of a replayed step. The step runs only for its effects on the script's own objects."""
        if self.tables:
            self.tables.set_version(self.version, keeps_prefetched=False)
        if not self._is_early:
            self.number += 1
            self.steps_to_replay -= 1
            if not self.steps_to_replay:
                self.refetch()
        return LastStep(self.version - self.steps_to_replay, 0, True, "")

    def _settings(self) -> list[dict[str, Any]]:
        """Return the optimizer's current settings. Raises UsageError if its parameters have changed."""
        settings = self.group.signature.settings
        if not trains_exactly(self.optimizer, self._trained) or len(self.optimizer.param_groups) != len(settings):
            raise UsageError(ADDED_LATE)
        return list(optimizers.settings(self.optimizer))

    def _push_changed(self, changed: Changed) -> None:
        """Send the script's changes to parameters."""
        if not changed.all:
            return
        if converted := sorted({*changed.all} - {*self._still_fitting(changed).all}):
            info = self.group.signature.parameters[converted[0]]
            now = self.parameters[converted[0]]
            raise UsageError(
                f"{info.name} was {info.dtype} in paceline.distribute() and is {now.dtype} now; convert the model "
                "before that call, or convert a copy"
            )
        self._targets.refresh()
        self._targets.load()
        for shard in self._plan:
            for bucket in shard.buckets:
                if any(cut.parameter in changed.all for cut in bucket.slices):
                    pieces = self._targets.pieces(bucket)
                    self._queue(FrameKind.INITIAL, shard.ordinal, bucket.index, pieces, self._targets.transfers)

    def _push_changed_rows(self, changes: Mapping[int, Ids | None]) -> None:
        """Send the embedding rows that the script has changed to the servers."""
        for ordinal, connection in enumerate(self._connections.first_lanes):
            for number, pieces in enumerate(self.tables.changed_rows(changes, ordinal) if self.tables else ()):
                connection.push(self._header(FrameKind.CHANGED_ROWS, bucket=number), pieces)

    def _still_fitting(self, changed: Changed) -> Changed:
        """Return `changed` without the parameters that the script has converted, for example with half()."""
        infos = self.group.signature.parameters
        return Changed(*([n for n in each if fits(self.parameters[n], infos[n])] for each in changed))

    def _discard_loaded(self, absent: list[int], changed: Changed) -> list[int]:
        """Discard the state that a replacement's script has loaded, because the servers' state is newer.

        Return the indices of the parameters without a valid gradient: all of them if the script changed any weights,
        and otherwise `absent`.
        """
        log.warning("the training is at version %d, so the state that the script loaded is ignored", self.version)
        self._state.drop()
        return list(range(len(self.parameters))) if changed.all else absent

    def _send_bucket(self, shard: int, bucket: int, pieces: list[memoryview], transfers: Sequence[Any]) -> None:
        if self._encode is not None:
            pieces = self._encode(self._plan[shard].buckets[bucket])
        self._queue(FrameKind.PUSH, shard, bucket, pieces, transfers)

    def _queue(
        self, kind: FrameKind, shard: int, bucket: int, pieces: list[memoryview], transfers: Sequence[Any]
    ) -> None:
        self._connections.push(shard, self._header(kind, bucket=bucket), pieces, transfers)

    def _fetch(self, step: int, untrained: dict[int, memoryview]) -> list[PushAnswer]:
        """Request the current parameters, as a worker that has made `step` steps, and wait for them."""
        return self._answers(self._send_commits(self._header(FrameKind.JOIN, step=step), None, untrained))

    def _send_commits(
        self,
        header: Header,
        payload: PushEnd | None,
        untrained: dict[int, memoryview],
        rows: Sequence[list[memoryview]] = (),
    ) -> list[Commit]:
        self._targets.refresh()
        return self._connections.commit(header, payload, untrained, self._state.pack, rows)

    def _find_slowest_server(self, found: Sequence[PushAnswer]) -> None:
        """Record which server spent the most time on this step's update and row pulls, and how long it took."""
        lanes = len(found) // len(self._connections.first_lanes)  # The answers are ordered by server.
        seconds = [
            answer.outcome.update_seconds + (self.tables.server_seconds[index // lanes] if self.tables else 0.0)
            for index, answer in enumerate(found)
        ]
        self.update_seconds = max(seconds)
        self._slowest_servers.append(seconds.index(self.update_seconds) // lanes)

    def _charge(self, started: float, found: Sequence[PushAnswer]) -> None:
        """Record the send, wait, receive and apply phases of a push on the phase clock, from the answers' times."""
        sent = max(a.sent for a in found)
        self._clock.enter("send", at=started)
        self._clock.enter("wait", at=sent)
        self._clock.enter("receive", at=max(a.begun for a in found))
        self._clock.enter("apply", at=max(a.done for a in found))

    def _warn_if_ignored(self, answer: PushAnswer, push: PendingPush) -> None:
        if answer.outcome.ignored and not self._ignored:
            self._ignored = True
            signature = self.group.signature
            infos = [signature.parameters[i] for i in push.changed.certain]
            infos += [signature.tables[i] for i in push.changed_tables]
            names = ", ".join(info.name for info in infos[:SHOWN])
            script_warnings.warn(
                "this worker changed %s between two steps, but when updates do not wait for all workers, only "
                "worker-%d's changes are applied",
                names,
                answer.outcome.lowest,
            )

    def _install(self, found: Sequence[PushAnswer], joining: bool = False) -> None:
        self._install_tensors(found)
        self.version = found[0].version
        if self.tables:
            self.tables.set_version(self.version, keeps_prefetched=found[0].accepted and not joining)
        self._lowest = found[0].outcome.lowest
        self.reached = max(self.reached, found[0].outcome.reached)
        self.local_steps = max(answer.outcome.local for answer in found)
        if not joining:
            self._state.drop()
            self._watcher.reset()

    def _header(self, kind: FrameKind, bucket: int = 0, step: int | None = None) -> Header:
        number = self.number + 1 if step is None else step
        return Header(
            kind,
            bytes.fromhex(self.launch.training_id),
            self.launch.ordinal,
            self.launch.incarnation,
            number,
            self.version,
            bucket,
        )
