"""Exchange with the servers once for a whole pod, with `reduceInPod`.

In each step, the processes sum their gradients into the leader's buckets and gather each other's notes on the step. The
leader commits one push that describes them all, and broadcasts the servers' answers, the parameters and the changed
buffers. Every process then handles the answers as if they were its own.

Each optimizer has its own communicator, and NCCL can deadlock unless all processes use them in one order. Which
optimizer's buckets a backward pass completes first, or at all, depends on the layers that a process has used. So with
several optimizers on an accelerator, no sum starts during the backward pass.

The other processes never join the servers. They connect only if their script asks for the optimizer's state.
"""

import json
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from paceline.base.transport.frames import Header
from paceline.base.transport.messages import Message
from paceline.training._torch.grad_scaler import report_overflow
from paceline.training._torch.tensor_watcher import Changed
from paceline.training.backends.parameter_server.client.exchange import SHOWN, Exchange, ModelAndOptimizer
from paceline.training.backends.parameter_server.client.shard_connection import Commit, PushAnswer, answers
from paceline.training.backends.parameter_server.messages import PodWorker, PushEnd, PushOutcome
from paceline.training.backends.parameter_server.pod.arrivals import ArrivingTargets
from paceline.training.backends.parameter_server.pod.buckets import PodBuckets
from paceline.training.backends.parameter_server.pod.learner import CPU, Learner, batches
from paceline.training.model.description import local_parameters
from paceline.training.model.signature import Signature
from paceline_core.errors import ModelMismatch, UsageError
from paceline_core.lifecycle.launch import ProcessSettings

UNEVEN_STEPS = (
    "worker-{ended} has ended, but worker-{rank} in the same pod makes another step; with parameterServer.reduceInPod, "
    "give all workers of a pod the same number of batches, or remove that field"
)
OTHER_SCALES = (
    "the workers of a pod have different loss scales, so their gradients cannot be averaged; create the same "
    "GradScaler on every worker, or remove parameterServer.reduceInPod"
)
CHANGED_ALONE = (
    "worker-{rank} changed {names} between two steps, but worker-{leader} did not: make the same change to shared "
    "state on every worker (not only where rank() is {rank})"
)


class _Note(Message, frozen=True):
    """The summary of its step that each process of a pod shares with the other processes."""

    push: PushEnd  # Without the optimizer's settings.
    untrained: Sequence[int]  # The frozen parameters and buffers that it has changed.
    is_outdated: bool  # See PodBuckets.
    ready: float  # When its gradients were complete. The processes of a pod share the clock of time.perf_counter.


class _Answers(Message, frozen=True):
    """The leader's broadcast: each `PushAnswer` without its tensors, and the untrained tensors that have arrived."""

    answers: list[tuple[bool, int, PushOutcome, tuple[float, float, float]]]
    untrained: list[int]
    has_relayed: bool  # The other processes already have the parameters.


class PodExchange(Exchange):
    """One optimizer group's exchange in one process of a pod. The other arguments are those of the base class."""

    gradients: PodBuckets
    _targets: ArrivingTargets

    def __init__(self, launch: ProcessSettings, group: ModelAndOptimizer, *arguments: Any, **keywords: Any) -> None:
        self._learner = Learner(launch, group.model, local_parameters(group.optimizer), group.number)
        _check_same_model(self._learner, launch.ordinal, group.signature)
        self._outdated_untrained: set[int] = set()  # The untrained tensors in which the processes may differ.
        self._is_ignored = False  # This worker's script has changed parameters, which only a leader's can.
        self._has_relayed = False
        super().__init__(launch, group, *arguments, **keywords)
        if group.number > 0 and self._learner.device != CPU:
            self.gradients.overlap = False

    def prepare_for_second_optimizer(self) -> None:
        """Stop summing gradients during the backward pass on an accelerator, where two optimizers could deadlock.

        From now on they are summed in the steps, which all processes make in the same order.
        """
        if self._learner.device != CPU:
            self.gradients.stop_overlap()

    def leave(self, changed: Changed | None = None) -> None:
        """Disconnect from the servers and from the pod."""
        self._learner.announce_end()
        super().leave(changed)
        self._learner.close()

    def _new_targets(self) -> ArrivingTargets:
        return ArrivingTargets(self.parameters if self._learner.is_leader else ())

    def _new_buckets(self, *arguments: Any) -> PodBuckets:
        return PodBuckets(self._learner, *arguments)

    def _push_changed(self, changed: Changed) -> None:
        if self._learner.is_leader:
            super()._push_changed(changed)

    def _send_commits(self, header: Header, *arguments: Any, **keywords: Any) -> list[Commit]:
        return super()._send_commits(header, *arguments, **keywords) if self._learner.is_leader else []

    def _combine(self, payload: PushEnd, untrained: Sequence[int]) -> PushEnd:
        """Wait for the pod's other processes, and return the payload that describes the mean of all."""
        self._clock.enter("wait")
        own = msgspec.structs.replace(payload, settings=[])
        notes = self._gather(_Note(own, untrained, self.gradients.is_outdated, time.perf_counter()))
        pushes = [note.push for note in notes]
        self._check_alike(notes)
        self._is_ignored = not (self._learner.is_leader or self.launch.spec.knobs.waits_for_all) and bool(own.certain)
        self._outdated_untrained = {number for note in notes for number in note.untrained}
        absent = [set(push.absent) for push in pushes]
        late = self.gradients.end_step(any(note.is_outdated for note in notes), set.union(*absent))
        if found_inf := any(push.found_inf for push in pushes):
            report_overflow(self.optimizer)  # The scales must stay equal even if the servers reject the push as stale.
        not_finite = [None if found_inf else push.not_finite for push in pushes]
        last = max(note.ready for note in notes)
        return msgspec.structs.replace(
            payload,
            absent=sorted(set.intersection(*absent)),
            found_inf=found_inf,
            not_finite=min((index for index in not_finite if index is not None), default=None),
            max_norm=min((push.max_norm for push in pushes if push.max_norm is not None), default=None),
            touched=() if self._lowest == self.launch.ordinal else tuple(sorted(self._outdated_untrained)),
            late=late,
            pod=tuple(PodWorker(last - note.ready, index) for note, index in zip(notes, not_finite, strict=True)),
        )

    def _gather(self, note: _Note) -> list[_Note]:
        """Return every process's note. Raises UsageError if a process is gone because its script has ended."""
        try:
            gathered = self._learner.gather_bytes(msgspec.msgpack.encode(note))
        except RuntimeError as error:
            if ended := self._learner.ended():
                raise UsageError(UNEVEN_STEPS.format(ended=ended[0], rank=self.launch.ordinal)) from error
            raise
        return [msgspec.msgpack.decode(data, type=_Note) for data in gathered]

    def _check_alike(self, notes: Sequence[_Note]) -> None:
        """Raise UsageError if the processes differ in a way that one push cannot express.

        The servers compare the changes of the pods' leaders in the same way.
        """
        if len({note.push.unscale for note in notes}) > 1:
            raise UsageError(OTHER_SCALES)
        if not self.launch.spec.knobs.waits_for_all:
            return
        signature = self.group.signature
        first = notes[0]
        for rank, note in zip(self._learner.ranks, notes, strict=True):
            names = [signature.parameters[n].name for n in note.push.certain if n not in first.push.changed]
            frozen = (n for n in note.untrained if n < len(signature.frozen) and n not in first.untrained)
            names += [signature.frozen[n].name for n in frozen]
            if note.push.has_state and not first.push.has_state:
                names.append("its optimizer's state")
            if names:
                shown = ", ".join(names[:SHOWN])
                raise UsageError(CHANGED_ALONE.format(rank=rank, names=shown, leader=self._learner.ranks[0]))

    def _answers(self, commits: Sequence[Commit]) -> list[PushAnswer]:
        """Return the leader's answers. Their times are the leader's too, because all processes wait for its link."""
        is_relayed = self._relay(commits)
        found = answers(commits) if self._learner.is_leader else []
        own = _Answers(
            [(a.accepted, a.version, a.outcome, (a.sent, a.begun, a.done)) for a in found],
            [number for answer in found for number in answer.untrained or ()],
            self._targets.end_reply() and is_relayed,
        )
        shared = msgspec.msgpack.decode(self._learner.broadcast_bytes(msgspec.msgpack.encode(own)), type=_Answers)
        self._has_relayed = shared.has_relayed
        self._outdated_untrained.update(shared.untrained)
        return found or [
            PushAnswer(accepted, version, msgspec.structs.replace(outcome, ignored=self._is_ignored), None, *times)
            for accepted, version, outcome, times in shared.answers
        ]

    def _relay(self, commits: Sequence[Commit]) -> bool:
        """Broadcast the leader's new parameters as they arrive, last to first. Return False unless they are on a CPU.

        On GPUs the broadcast takes little time, and a wait for the servers within it would run into NCCL's timeout.
        """
        if not self._learner.decide(self._targets.are_direct):
            return False
        for batch in reversed(batches(self.parameters, self.launch.spec.gradients.bucket_bytes)):
            if self._learner.is_leader:
                self._targets.wait_for(batch, commits)
            self._learner.spread([self.parameters[index] for index in batch])
        return True

    def _install_tensors(self, found: Sequence[PushAnswer]) -> None:
        """Install the servers' tensors in the leader, and broadcast those that the other processes lack."""
        super()._install_tensors(found)
        numbers = sorted(self._outdated_untrained)
        self._outdated_untrained = set()
        self._clock.enter("receive")
        self._learner.spread([*([] if self._has_relayed else self.parameters), *self.untrained.tracked(numbers)])
        self._clock.enter("apply")
        self.untrained.install(dict.fromkeys(numbers, b""))  # Their values are in place, and become the baseline.


def _check_same_model(learner: Learner, rank: int, signature: Signature) -> None:
    """Raise ModelMismatch if this process's model differs from its leader's, before a collective can fail on that.

    The servers compare the leaders' models.
    """
    leaders = Signature.from_json(json.loads(learner.broadcast_bytes(json.dumps(signature.to_json()).encode())))
    if difference := leaders.difference(signature):
        raise ModelMismatch(f"worker-{rank} trains a different model from worker-{learner.ranks[0]}: {difference}")
