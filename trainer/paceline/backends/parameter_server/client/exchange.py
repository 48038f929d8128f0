"""One optimizer's exchange with the parameter servers: join once, then gradients for parameters at each step."""

import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from operator import is_not
from typing import Any

import torch

from paceline._torch.grad_scaler import report_overflow, scaling
from paceline._torch.optimizer_hooks import RemoteState
from paceline._torch.tensor_watcher import Changed, TensorWatcher
from paceline.backends.parameter_server import optimizer_state
from paceline.backends.parameter_server.client.gradient_buckets import GradientBuckets
from paceline.backends.parameter_server.client.parameter_targets import Targets
from paceline.backends.parameter_server.client.shard_connection import Commit, PushAnswer, ShardConnection, answers
from paceline.backends.parameter_server.client.untrained_changes import UntrainedChanges, fits
from paceline.model import optimizers
from paceline.model.description import ADDED_LATE, trained_parameters
from paceline.model.signature import Signature
from paceline.telemetry import metrics
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.step_metrics import LastStep
from paceline.telemetry.worker.telemetry import WorkerTelemetry
from paceline.transport.frames import FrameKind, Header
from paceline_core.buckets import Bucket, Slice
from paceline_core.errors import UsageError
from paceline_core.finiteness import NONFINITE
from paceline_core.launch import Launch

SHOWN = 3  # names of changed parameters
Encode = Callable[[Bucket], list[memoryview]]
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class ModelAndOptimizer:
    """A model and its optimizer, as one call of paceline.distribute() brought them; calls are counted from 0."""

    number: int
    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    signature: Signature


@dataclass(frozen=True)
class BegunPush:
    """One step's, on its way: its commits, what the script had changed before it, and when it began to be sent."""

    commits: Sequence[Commit]
    changed: Changed
    began: float

    @property
    def answer(self) -> PushAnswer | None:
        """The first connection's, once all have theirs; None before."""
        told = [commit.answer for commit in self.commits]
        return told[0].result() if all(it.done() and it.exception() is None for it in told) else None

    def wanted(self) -> int:
        """Wait for what comes of it; gives how many local steps the next is to bring, or 0."""
        return max(answer.local for answer in answers(self.commits))


class Exchange:
    """The exchange of one pair of a model and an optimizer; `others` are parameters that pairs before it train.

    `is_watched`: what the script makes of the parameters between two steps is carried out for all. `encode` makes the
    bytes of a bucket of gradients, where they travel otherwise than they are. `called` gives the version at which the
    servers have said last that a gradient of this worker comes too late.
    """

    def __init__(
        self,
        launch: Launch,
        pair: ModelAndOptimizer,
        telemetry: WorkerTelemetry,
        observer: Observer,
        others: Collection[torch.Tensor] = (),
        is_watched: bool = True,
        encode: Encode | None = None,
        called: Callable[[], int] = lambda: 0,
    ) -> None:
        self.launch, self.pair, self._observer, self._encode = launch, pair, observer, encode
        self._called, self._greatest_delay = called, launch.spec.knobs.greatest_delay
        self._metrics, self._clock, self._injected_delay = telemetry.metrics, telemetry.clock, telemetry.injected_delay
        gradients = launch.spec.gradients
        self._plan = pair.signature.plan(launch.spec.server.replicas, int(gradients.bucket_mib * (1 << 20)))
        self.parameters = trained_parameters(pair.optimizer)
        self._targets = Targets(self.parameters)
        self._connections = self._connect()
        self.untrained = UntrainedChanges(pair.model, pair.signature)
        self.untrained.leave_out(others)
        self.version, self._lowest = 0, 0
        self.local_steps = 0  # that the next push is to bring, where the servers say so
        self.reached = 0  # the last step that counted of another process in this worker's place
        self.number = 0  # of the optimizer's last step
        self.shared = 0, 0  # for the servers sum gradients and spread buffers
        self._is_in_place = False  # of another process, whose script had made steps
        self._is_early = False  # the steps that the script makes now were made before it had come there
        self.repeats = 0  # steps to come that another process in this worker's place has made
        self._first = True  # no step of this process has been sent
        self.save_asked = 0  # by the last answer: the checkpoint for which this worker is to send its state
        self.save_last = False  # and after which it is to make no further step
        self._ignored = False
        self.gradients = GradientBuckets(
            self.parameters, pair.signature, self._plan, self._send_bucket, observer.gradient_ready,
            gradients.overlap, gradients.on_non_finite.checks_gradients, self._is_late,
            is_merged=launch.world_size > 1 and launch.spec.knobs.quorum != 1,
        )  # fmt: skip
        self._held = RemoteState(dict)
        if not optimizers.has_state(pair.optimizer):
            pair.optimizer.state = self._held
        self._join()
        self._is_watched = is_watched
        self._watcher = TensorWatcher(lambda: self.parameters if is_watched else ())

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The script's."""
        return self.pair.optimizer

    def step(self, said: Mapping[str, Any] | None = None, changed: Changed | None = None) -> LastStep:
        """Push this step's gradients, and return when the model holds the parameters for the next forward pass.

        `said`: what the servers are told beside them; `changed`: what the script has changed, where that is known.
        """
        return self._repeat() if self.leaves_out else self.take(self.push(said, changed))

    def push(self, said: Mapping[str, Any] | None = None, changed: Changed | None = None) -> BegunPush:
        """The same, without waiting for what comes of it: the gradients' memory is not to be touched before `take`."""
        changed = self._watcher.changes() if changed is None else changed
        untrained, scaled = self.untrained.changed(), scaling(self.pair.optimizer)
        unscaled = "found_inf" in scaled and "unscale" not in scaled  # by the script, with GradScaler.unscale_
        absent, not_finite, late = self.gradients.finish(unscaled)
        payload = self._payload(absent) | scaled | dict(said or {})
        if late:
            payload["late"] = True
        if not_finite is not None and not scaled.get("found_inf"):
            payload["not_finite"] = not_finite
        mine = self._lowest == self.launch.ordinal
        if self.begins_anew and self._first:
            mine = False
            if changed.all or self._state_loaded:
                payload["absent"] = self._begun_anew(payload["absent"], changed)
                changed = Changed([], [])
        payload |= self._push_changed(changed) | ({} if mine or not untrained else {"touched": untrained})
        began = time.perf_counter()
        told = self.untrained.pack(untrained) if mine else {}
        if not self._is_watched:  # the script may go on before it is sent
            told = {number: memoryview(bytes(data)) for number, data in told.items()}
            self.untrained.told()
        return BegunPush(self._send_commits(self._header(FrameKind.COMMIT), payload, told), changed, began)

    def take(self, push: BegunPush) -> LastStep:
        """Wait for what comes of a push, and take over the parameters."""
        found = answers(push.commits)
        self._charge(push.began, found)
        if found[0].reason == NONFINITE:
            report_overflow(self.pair.optimizer)
        self._say_if_ignored(found[0], push.changed)
        self._install(found)
        self.number, self._first = self.number + 1, False
        self.save_asked, self.save_last = max((answer.save, answer.last) for answer in found)
        return LastStep(found[0].version, found[0].delay, found[0].accepted, found[0].reason)

    @property
    def leaves_out(self) -> bool:
        """Whether the step to come was made before, by another process in this worker's place."""
        return self._is_early or self.repeats > 0

    def takes_place(self, number: int, reached: int = 0, is_early: bool = False) -> None:
        """This worker goes on where another was after step `number`; the steps since have been made without it.

        `reached`: the last of them, where a checkpoint says so; else the servers do. With `is_early` the steps up to
        take_anew() are left out too, and not counted.
        """
        self.number, self.repeats = number, max(0, (reached or self.reached) - number)
        self._is_in_place, self._is_early = number > 0, is_early and number > 0
        self.gradients.repeats = self.leaves_out

    def take_anew(self) -> None:
        """Take parameters and buffers as they are on the servers, whatever the script has made of them here."""
        self._is_early = False
        self.gradients.repeats = self.leaves_out
        self._drop_state()
        found = self._commit(self._header(FrameKind.JOIN, step=self.number), {}, {})
        self._install(found, joining=True)
        self._watcher.compare_whole(found[0].watched)  # as the others do, who have seen these change
        self._watcher.reset()

    def fetch_optimizer_state(self) -> dict[torch.Tensor, dict[str, Any]] | None:
        """The servers' state of each parameter; None while the optimizer itself holds one that was loaded.

        Raises PeerLost.
        """
        if self._state_loaded:
            return None
        slices: dict[int, list[tuple[int, dict[str, Any]]]] = {}
        with_state = [c for c in self._connections if c.carries_state]
        commits = [(connection, Commit(self._header(FrameKind.ASK_STATE), {})) for connection in with_state]
        for connection, commit in commits:
            connection.commit(commit)
        for answer in answers([commit for _, commit in commits]):
            for (index, start), state in optimizer_state.unpack(answer.state).items():
                slices.setdefault(index, []).append((start, state))
        return {self.parameters[i]: optimizer_state.joined(self.parameters[i], parts) for i, parts in slices.items()}

    def given_state(self) -> dict[int, dict[str, Any]] | None:
        """Of each parameter the state that the script has given the optimizer since its last step; None: none."""
        if not self._state_loaded:
            return None
        state = self.pair.optimizer.state
        return {number: state[it] for number, it in enumerate(self.parameters) if state.get(it)}

    def leave(self, changed: Changed | None = None) -> None:
        """Leave; what the script changed after its last step (best weights, loaded again) is carried out."""
        if self.leaves_out:  # the script ended before it was where others wait for it: nothing here is newer
            self._close()
            return
        changed, untrained = (
            self._still_fitting(changed or self._watcher.changes()),
            self.untrained.changed_at_the_end(),
        )
        if not self.launch.spec.knobs.waits_for_all:  # this worker's parameters are not the newest
            changed = Changed(changed.certain, [])
        if self._lowest != self.launch.ordinal:
            self._say_what_is_not_saved(changed)
        elif changed.all or untrained:
            payload = self._payload([]) | self._push_changed(changed) | {"final": True}
            self._commit(self._header(FrameKind.COMMIT), payload, self.untrained.pack(untrained))
        self._close()

    @property
    def traffic(self) -> tuple[int, int]:
        """Payload bytes sent and received since the start, or since a connection was made anew."""
        return sum(c.bytes_sent for c in self._connections), sum(c.bytes_received for c in self._connections)

    def _close(self) -> None:
        for connection in self._connections:
            connection.close()

    def _connect(self) -> list[ShardConnection]:
        count = self.launch.spec.gradients.connections

        def retried() -> None:
            self._metrics.add(metrics.RETRIES, 1, "reset")

        pair, delay = self.pair, self._injected_delay
        return [
            ShardConnection(self.launch, pair.number, pair.signature, shard, number, self._targets, retried, delay)
            for shard in self._plan
            for number in range(count)
        ]

    def _join(self) -> None:
        self._targets.load()
        untrained = self.untrained.everything() if self.launch.ordinal == 0 else {}
        self._install(self._commit(self._header(FrameKind.JOIN, step=0), {}, untrained), joining=True)

    @property
    def begins_anew(self) -> bool:
        """Whether this process is in another's place, and its script begins at its beginning."""
        return self.launch.incarnation > 0 and not self.launch.spec.knobs.waits_for_all and not self._is_in_place

    def _is_late(self) -> bool:
        """Whether the gradient of the step to come can only be rejected as stale."""
        return self._greatest_delay is not None and self._called() > self.version + self._greatest_delay

    def _repeat(self) -> LastStep:
        """Leave out a step that was made before: what it changed in the script's own objects was to be made again."""
        if not self._is_early:
            self.number += 1
            self.repeats -= 1
            if not self.repeats:
                self.take_anew()
        return LastStep(self.version - self.repeats, 0, True, "")

    def _payload(self, absent: list[int]) -> dict[str, Any]:
        optimizer, settings = self.pair.optimizer, self.pair.signature.settings
        now = trained_parameters(optimizer)
        if len(now) != len(self.parameters) or any(map(is_not, now, self.parameters)):
            raise UsageError(ADDED_LATE)
        if len(optimizer.param_groups) != len(settings):
            raise UsageError(ADDED_LATE)
        return {"absent": absent, "settings": optimizers.settings(optimizer)}

    def _push_changed(self, changed: Changed) -> dict[str, Any]:
        """Send what the script made of parameters and of the optimizer's state; gives what the COMMIT says of it."""
        said: dict[str, Any] = {"state": True} if self._state_loaded else {}
        if not changed.all:
            return said
        if odd := sorted({*changed.all} - {*self._still_fitting(changed).all}):
            info, now = self.pair.signature.parameters[odd[0]], self.parameters[odd[0]]
            raise UsageError(
                f"{info.name} was {info.dtype} in paceline.distribute() and is {now.dtype} now: convert the model "
                "before that, or a copy of it"
            )
        self._targets.refresh()
        self._targets.load()
        for shard in self._plan:
            for bucket in shard.buckets:
                if any(cut.parameter in changed.all for cut in bucket.slices):
                    self._queue(FrameKind.INITIAL, shard.ordinal, bucket.index, self._targets.pieces(bucket))
        return said | {"changed": changed.all, "certain": changed.certain}

    def _still_fitting(self, changed: Changed) -> Changed:
        """Without parameters that the script has converted, as by half() to export the model: the servers' stay."""
        infos = self.pair.signature.parameters
        return Changed(*([n for n in each if fits(self.parameters[n], infos[n])] for each in changed))

    def _begun_anew(self, absent: list[int], changed: Changed) -> list[int]:
        """This worker took a lost one's place, and its script has begun anew: what it loads is not for all.

        A gradient that was computed from what it loaded is none: gives the parameters without one.
        """
        log.warning("the training is at version %d: what the script loaded is not taken over", self.version)
        self._drop_state()
        return list(range(len(self.parameters))) if changed.all else absent

    @property
    def _state_loaded(self) -> bool:
        """Whether the script has given the optimizer a state. Raises UsageError where it wrote into the servers'."""
        state = self.pair.optimizer.state
        if state is self._held and any(state.values()):  # who reads makes an empty one
            raise UsageError(
                "the script wrote into optimizer.state, which the servers hold: use optimizer.state_dict(), change "
                "what it gives, and optimizer.load_state_dict()"
            )
        return state is not self._held or self._held.cleared

    def _say_what_is_not_saved(self, changed: Changed) -> None:
        if changed.certain:
            log.warning(
                "what this worker changed after its last step is not saved: worker-%d's parameters are", self._lowest
            )

    def _send_bucket(self, shard: int, bucket: int, pieces: list[memoryview]) -> None:
        if self._encode is not None:
            pieces = self._encode(self._plan[shard].buckets[bucket])
        self._queue(FrameKind.PUSH, shard, bucket, pieces)

    def _queue(self, kind: FrameKind, shard: int, bucket: int, pieces: list[memoryview]) -> None:
        count = self.launch.spec.gradients.connections
        self._connections[shard * count + bucket % count].push(self._header(kind, bucket=bucket), pieces)

    def _commit(self, header: Header, payload: dict[str, Any], untrained: dict[int, memoryview]) -> list[PushAnswer]:
        return answers(self._send_commits(header, payload, untrained))

    def _send_commits(self, header: Header, payload: dict[str, Any], untrained: dict[int, memoryview]) -> list[Commit]:
        self._targets.refresh()
        commits = []
        for connection in self._connections:
            commit = Commit(header, payload)
            if connection.carries_untrained:
                commit.untrained = untrained
            if connection.carries_state and "state" in payload:
                commit.state = self._state(connection)
            commits.append(commit)
            connection.commit(commit)
        return commits

    def _state(self, connection: ShardConnection) -> bytes:
        """The state that the script has loaded, as far as it belongs to one shard."""
        state = self.pair.optimizer.state

        def cut(piece: Slice) -> tuple[Slice, dict[str, Any]]:
            parameter = self.parameters[piece.parameter]
            return piece, optimizer_state.cut(parameter, state.get(parameter, {}), piece)

        return optimizer_state.pack(cut(piece) for bucket in connection.shard.buckets for piece in bucket.slices)

    def _charge(self, started: float, found: Sequence[PushAnswer]) -> None:
        """Divide the exchange: sending until the last connection had sent, waiting until each had its answer."""
        sent = max(a.sent for a in found)
        self._clock.enter("send", at=started)
        self._clock.enter("wait", at=sent)
        self._clock.enter("receive", at=max(a.begun for a in found))
        self._clock.enter("apply", at=max(a.done for a in found))

    def _say_if_ignored(self, answer: PushAnswer, changed: Changed) -> None:
        if answer.ignored and not self._ignored:
            self._ignored = True
            names = ", ".join(self.pair.signature.parameters[i].name for i in changed.certain[:SHOWN])
            log.warning(
                "this worker changed %s between two steps: where updates do not wait for all workers, what worker-%d "
                "changes counts, and nobody else's", names, answer.lowest,
            )  # fmt: skip

    def _install(self, found: Sequence[PushAnswer], joining: bool = False) -> None:
        for answer in found:
            if answer.untrained is not None:
                self.untrained.install(answer.untrained)
        self._targets.finish()
        self.version, self._lowest = found[0].version, found[0].lowest
        self.reached = max(self.reached, found[0].reached)
        self.local_steps = max(answer.local for answer in found)
        if not joining:
            self._drop_state()
            self._watcher.reset()

    def _drop_state(self) -> None:
        if self._state_loaded:
            self._held = self.pair.optimizer.state = RemoteState(dict)  # the servers hold it now

    def _header(self, kind: FrameKind, bucket: int = 0, step: int | None = None) -> Header:
        number = self.number + 1 if step is None else step
        return Header(
            kind, bytes.fromhex(self.launch.training_id), self.launch.ordinal, self.launch.incarnation, number,
            self.version, bucket,
        )  # fmt: skip
