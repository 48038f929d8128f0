"""Capture a worker's snapshots, and apply one to a restarted script.

A snapshot is captured when the script requests the next batch, so that it includes what the script does after a step,
such as advancing a scheduler. If no request marks the end of the step, the parts that drawing a batch changes are
captured when the step ends, and the rest when the next step starts.
"""

from collections import defaultdict
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch

from paceline.base.parameters import group_settings, trained_parameters
from paceline.training.checkpoint.random_states import random_states, reseed, set_random_states
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.checkpoint.untrained_watcher import UntrainedWatcher
from paceline.training.data.position import DataPosition
from paceline.training.model.description import local_parameters
from paceline.training.recovery.host import OptimizerGroup, ResumeHost
from paceline.training.recovery.script_state import ScriptState, set_group_settings

MAX_CHANGED_BYTES = 64 << 20  # The limit for tensors that the script changes after a step, for example by clipping.


@dataclass(frozen=True)
class DataState:
    """The parts of a snapshot that drawing a batch changes."""

    random: dict[str, Any]
    objects: dict[str, Any]
    positions: dict[int, DataPosition]
    loader_states: dict[int, list[dict[str, Any]]]

    @classmethod
    def capture(cls, script: ScriptState) -> "DataState":
        """Copy the current state."""
        positions = script.loop.positions()
        return cls(random_states(), script.data_states(), positions, script.loop.data_sets.loader_states(positions))


class PendingSnapshot:
    """A checkpoint's snapshot that has yet to be captured. It is created at the end of the checkpoint's step."""

    def __init__(self, host: ResumeHost, checkpoint: int, group: int, is_last: bool) -> None:
        self.checkpoint = checkpoint
        self.group = group  # The optimizer group whose step triggered the checkpoint.
        self.is_last = is_last  # The training ends with this checkpoint.
        self._host = host
        is_compared = host.is_exact and not host.saves_with_snapshot
        parameters = [local_parameters(each.optimizer) for each in host.groups] if is_compared else []
        self._is_large = sum(parameter.nbytes for own in parameters for parameter in own) > MAX_CHANGED_BYTES
        if self._is_large:
            parameters = []
        self._saved = [[parameter.detach().clone() for parameter in own] for own in parameters]
        self._untrained = UntrainedWatcher(host.untrained_tensors) if host.snapshots_untrained else None
        self._unsent = host.unsent_untrained()

    def complete(self, script: ScriptState, data: DataState | None, with_changes: bool) -> WorkerSnapshot:
        """Capture the snapshot, with or without the tensors that the script has changed since the step."""
        snapshot = capture_for_checkpoint(script, self._host, data)
        if not with_changes:
            return replace(snapshot, changed_untrained=self._unsent)
        return replace(
            snapshot,
            record=(snapshot.record or {}) | {"omits_changes": self._is_large and self._host.has_loaded_weights()},
            changed_parameters=[self._changed_parameters(number) for number in range(len(self._saved))],
            changed_untrained=self._unsent | self._changed_untrained(script),
            loaded_optimizer_states=[_loaded_state(group) for group in self._host.groups],
        )

    def _changed_parameters(self, group: int) -> dict[int, torch.Tensor]:
        parameters = local_parameters(self._host.groups[group].optimizer)
        is_behind = group != self.group and self._host.has_unsent_weights(group)  # It changed before the step.
        pairs = enumerate(zip(parameters, self._saved[group], strict=False))
        return {index: now.detach().clone() for index, (now, old) in pairs if is_behind or not _equal(now, old)}

    def _changed_untrained(self, script: ScriptState) -> dict[int, torch.Tensor]:
        if self._untrained is None:
            return {}
        changed = self._untrained.found(script.loop.has_gradients, MAX_CHANGED_BYTES)
        if len(self._host.groups) > 1 and not script.loop.has_gradients:
            # Servers hold a model's buffers as of its own optimizer's step. A GAN changes them before the last one's.
            tensors = enumerate(self._host.untrained_tensors())
            buffers = {n: each for n, each in tensors if each is not None and not isinstance(each, torch.nn.Parameter)}
            changed |= buffers if _is_small(buffers) else {}
        # Worker 0 alone stores large changes; its next step sends them to the others.
        return changed if _is_small(changed) or script.loop.data_sets.rank == 0 else {}


def capture(script: ScriptState, host: ResumeHost, data: DataState | None = None) -> WorkerSnapshot:
    """Capture a snapshot now, except for the `data` that was captured earlier."""
    data = data or DataState.capture(script)
    loop = script.loop
    optimizers = [group.optimizer for group in host.groups]
    return WorkerSnapshot(
        rank=loop.data_sets.rank,
        world_size=loop.data_sets.division.workers,
        learner_size=host.learner_size,
        data_ranks=host.data_ranks,
        steps=[group.number for group in host.groups],
        local_steps=host.rounds.steps if host.rounds else 0,
        max_steps_per_batch=loop.max_steps_per_batch,
        ring_counts=[group.shared for group in host.groups],
        dataset=loop.dataset,
        between_iterations=loop.between_iterations,
        positions=data.positions,
        loader_states=data.loader_states or None,
        loops=asdict(script.loops) if script.loops.ended or script.loops.left else None,
        update_spacings=script.spacings.to_stored() or None,
        discarded=loop.data_sets.ended,
        random=data.random,
        random_at_epoch_end=script.random_at_epoch_end,
        objects={name: value.state_dict() for name, value in script.objects.items()} | data.objects,
        param_groups=[group_settings(optimizer) for optimizer in optimizers],
        requires_grad=[[each.requires_grad for each in trained_parameters(optimizer)] for optimizer in optimizers],
        initial_state_digests=list(script.loaded.digests()),
    )


def capture_for_checkpoint(script: ScriptState, host: ResumeHost, data: DataState | None = None) -> WorkerSnapshot:
    """Capture a snapshot with the parts that are too large to publish for a replacement."""
    return host.for_checkpoint(replace(capture(script, host, data), record=asdict(script.run.record())))


@torch.no_grad()
def apply_to_model(snapshot: WorkerSnapshot, host: ResumeHost) -> None:
    """Restore the optimizers' settings, and the changes that the script had made after the step."""
    optimizers = [group.optimizer for group in host.groups]
    for optimizer, settings in zip(optimizers, snapshot.param_groups, strict=False):
        set_group_settings(optimizer, settings)
    for optimizer, flags in zip(optimizers, snapshot.requires_grad, strict=False):
        for parameter, flag in zip(trained_parameters(optimizer), flags, strict=False):
            parameter.requires_grad_(flag)
    parameters = [local_parameters(optimizer) for optimizer in optimizers]
    for optimizer, own, states in zip(optimizers, parameters, snapshot.loaded_optimizer_states, strict=False):
        if states is not None:
            optimizer.state = defaultdict(dict, {own[index]: state for index, state in states.items()})
    for own, changed in zip(parameters, snapshot.changed_parameters, strict=False):
        for index, value in changed.items():
            own[index].copy_(value)
    for index, tensor in enumerate(host.untrained_tensors()):
        saved = snapshot.changed_untrained.get(index)
        if tensor is not None and saved is not None and not _equal(tensor, saved):
            tensor.copy_(saved)


def apply_random_state(snapshot: WorkerSnapshot, script: ScriptState) -> None:
    """Restore the random generators. A worker that resumes from another's snapshot is reseeded."""
    set_random_states(snapshot.random)
    script.epoch_ended(snapshot.random_at_epoch_end)
    data_sets = script.loop.data_sets
    if snapshot.rank is None:
        is_own = data_sets.rank < (snapshot.world_size or data_sets.division.workers)
    else:
        is_own = data_sets.rank == snapshot.rank
    if not is_own:
        reseed(data_sets.replicas.index)


def _equal(tensor: torch.Tensor, copy: torch.Tensor) -> bool:
    return torch.equal(tensor, copy.to(tensor.device))  # The script may have moved its model since.


def _loaded_state(group: OptimizerGroup) -> dict[int, dict[str, Any]] | None:
    states = group.loaded_state()
    if states is None:
        return None
    tensors = [value for state in states.values() for value in state.values() if isinstance(value, torch.Tensor)]
    return {index: dict(state) for index, state in states.items()} if _is_small(dict(enumerate(tensors))) else None


def _is_small(tensors: dict[int, torch.Tensor]) -> bool:
    return sum(tensor.nbytes for tensor in tensors.values()) <= MAX_CHANGED_BYTES
