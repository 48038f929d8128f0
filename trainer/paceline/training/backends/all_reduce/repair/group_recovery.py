"""Recover one optimizer group in a rebuilt ring: detect what cannot be repeated, and bring a replacement up to date.

A replacement's script runs up to the request for the batch in which the ring broke, and needs the weights as they were
there. So every worker copies its small buffers at each batch request, and watches larger tensors for changes.

The replacement receives that state when it joins, but its script is then still at the lost worker's snapshot. It
replays the steps in between, which moves its data position and random state forward, and then installs the state. At
its first reduction, its state is compared with the others'. A difference raises PeerLost, so that the workers never
train on with different weights.
"""

from collections.abc import Mapping
from typing import Any
from zlib import crc32

import torch

from paceline.base._torch.tensors import is_wrapper, stored, uncompiled, unwrapped
from paceline.base.parameters import group_settings
from paceline.training._torch.grad_scaler import current_scale
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline.training.backends.all_reduce import group_checkpoint
from paceline.training.backends.all_reduce.process_group import RingGroup
from paceline.training.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.training.model import state_values
from paceline_core.errors import PeerLost

# After a rebuild, settings are compared in each of the first 200 updates, and then in every 50th.
COMPARED_OFTEN = 200
COMPARED_SELDOM = 50
ReceivedState = dict[str, Any]


class GroupRecovery:
    """The recovery of one optimizer group. A replacement installs what it received once it has caught up."""

    def __init__(self, group: RingOptimizer, process_group: RingGroup) -> None:
        self.group = group
        self.process_group = process_group
        trained = set(group.parameters)
        frozen = [p for p in uncompiled(group.model).parameters() if p not in trained]
        self._at_request = [TensorWatcher.quick(each) for each in (group.parameters, frozen) if each]
        self._frozen_at_step = TensorWatcher.quick(frozen)
        self._passes = self._passes_at_step = group.reducers[0].passes  # Reductions at the last batch request and step.
        self._stepped = False  # A step was made since the last batch request.
        self._received: ReceivedState | None = None
        self._begins = False  # The script has made a batch request in this process.
        self._taken = False  # The received state was installed at the end of the last replayed step.
        self._was_changed = False  # The sender's script had changed the weights after that step.
        self._common_after: int | None = None  # The last step before the rebuild; None if there was no rebuild.
        self._to_verify: ReceivedState | None = None
        self._scale: float | None = None  # The GradScaler's scale in the newest common step.
        group.optimizer.register_step_pre_hook(self._note_scale)

    def batch_requested(self, count: int) -> bool:
        """Handle batch request number `count` since the last step, and return True if a replacement has now caught up.

        Raises PeerLost if its script made different steps.
        """
        received = self._received
        has_caught_up = False
        if received is not None and self.group.steps_to_replay and not self._begins:
            self._take_weights(received)  # The script may have loaded other weights.
        elif received is not None and not self.group.steps_to_replay and count == received["asks"]:
            has_caught_up = True
            self._catch_up(received)
        self._begins = True
        for each in self._at_request:
            each.reset()
        self.group.buffers.take_copy()
        self._stepped = False
        self._passes = self.group.reducers[0].passes
        return has_caught_up

    def stepped(self) -> None:
        """Handle the end of a step. Raises PeerLost.

        After the last replayed step, the received state is installed, for what the script does before the next batch.
        """
        self._stepped = True
        self._was_changed = False
        self._passes_at_step = self.group.reducers[0].passes
        self._frozen_at_step.reset()
        if self._received is not None and not self.group.steps_to_replay and not self._received["changed"]:
            self._take(self._received)
            self._taken = True

    @property
    def changed(self) -> bool:
        """Return True if the weights have changed since the last step."""
        return self._was_changed or self.group.since_step.has_changed() or self._frozen_at_step.has_changed()

    def obstacle(self) -> str | None:
        """Return the reason why this group's work could not be repeated in a new ring, or None."""
        return self.lasting_obstacle() or self.group.buffers.obstacle() or _obstacle_of_state(self.group)

    def lasting_obstacle(self) -> str | None:
        """Return a reason why this group's work can never be repeated in a new ring, or None."""
        group = self.group
        if group.calls_closures:
            return "the optimizer calls a closure"
        if group.has_adopted:
            return "parameters were added to the optimizer"
        if group.changes_settings:
            return "the optimizer changes settings of its parameter groups"
        if any(each.has_sparse for each in group.reducers):
            return "gradients are sparse"
        return None

    def obstacle_to_replacement(self) -> str | None:
        """Return the reason why a replacement could not start at the last batch request, or None if it could."""
        if self._stepped:
            return "a step was made after the batch was requested"
        if any(watcher.has_changed() for watcher in self._at_request):
            return "weights were changed after the batch was requested"
        if self.group.reducers[0].passes - self._passes_at_step > 1:
            # Only the last means are kept, and the script may have used the earlier ones.
            return "gradients were reduced several times since the last step (accumulate them in paceline.no_sync())"
        if self.changed and self.group.buffers.copy_differs():
            return "weights and buffers were changed after the last step"
        return None

    def content(self, requests: int) -> ReceivedState:
        """Return the state for a replacement. `requests` is the number of batch requests since the last step."""
        return {
            "asks": requests,
            "changed": self.changed,
            "passes": self._passes,
            "passes at step": self._passes_at_step,
            "tensors": {name: tensor.detach() for name, tensor in _tensors(self.group).items()},
            "buffers": self.group.buffers.copied(),
            "buffers changed": self.group.buffers.copy_differs(),
            "states": [dict(self.group.optimizer.state.get(p, {})) for p in self.group.parameters],
        }

    def receive_state(self, received: ReceivedState) -> None:
        """Store the state received from another worker, and use its weights until the replay ends.

        Raises PeerLost if it belongs to a different model.
        """
        local = _tensors(self.group)
        tensors = received["tensors"]
        if {n: _layout(t) for n, t in local.items()} != {n: _layout(t) for n, t in tensors.items()}:
            raise PeerLost("another worker's model has different tensors from this worker's")
        self._received = received
        self._taken = False
        self.process_group.refuse(
            PeerLost("after the replay, the script made a different number of batch requests than on the other workers")
        )
        self._take_weights(received)

    def compare_settings(self, updates: int) -> None:
        """Compare optimizer settings from now on, because a replacement's script may have restarted its schedule."""
        self._common_after = updates
        self._scale = None

    def settings_checksum(self) -> int | None:
        """Return a checksum of the settings, or None in the updates in which no worker compares them."""
        if self._common_after is None:
            return None
        since = self.group.number - self._common_after
        if since > COMPARED_OFTEN and since % COMPARED_SELDOM:
            return None
        return crc32(repr((self._scale, _settings(self.group.optimizer))).encode())

    def _note_scale(self, *_: Any) -> None:
        if self._common_after is not None and self.group.number >= self._common_after:
            self._scale = current_scale(self.group.optimizer)

    def _catch_up(self, received: ReceivedState) -> None:
        """Install the received state at the batch request that it belongs to. Raises PeerLost."""
        passes = self.group.reducers[0].passes
        buffers = self.group.buffers
        if passes != received["passes"]:
            raise PeerLost(
                f"after update {self.group.number} the others had reduced gradients {received['passes']} times, but "
                f"this script {passes} times; it skipped different steps, as a GradScaler may, or a loop that "
                "times its updates with enumerate() instead of paceline.numbered()"
            )
        if received["buffers changed"] and not self._taken:
            raise PeerLost("each worker's buffers were changed after the last step, and this worker replayed no step")
        if received["buffers changed"]:  # Perhaps by forward passes on each worker's own data, so keep the local ones.
            buffers.take_copy()
        self._take(received)
        buffers.restore_copy(buffers.copied() if received["buffers changed"] else received["buffers"])
        self._passes_at_step = received["passes at step"]
        self._was_changed = received["changed"]
        self._received = None
        self.process_group.refuse(None)
        self._to_verify = received

    def verify_rejoin(self) -> None:
        """Check, at a replacement's first reduction, that its state equals the others'. Raises PeerLost.

        This catches a script that changes the weights between the batch request and the reduction, because the
        replacement would apply that change a second time.
        """
        received = self._to_verify
        if received is None:
            return
        local = _tensors(self.group)
        small = {id(t) for t in self.group.buffers.small()}  # These follow each worker's own data.
        other = {n: t for n, t in received["tensors"].items() if id(local[n]) not in small}
        differ = [n for n, t in other.items() if not _equal(local[n], t)]
        states = self._states_on_device(received)
        if any(not _same(self.group.optimizer.state.get(p, {}), state) for p, state in states.items()):
            differ.append("the optimizer's state")
        if differ:
            raise PeerLost(
                f"worker-{self.process_group.rank()} cannot be replaced alone: "
                f"the script has changed {differ[0]} after it requested a batch"
            )
        self._to_verify = None

    def _states_on_device(self, received: ReceivedState) -> dict[torch.Tensor, dict[str, Any]]:
        group_of = {id(p): settings for settings in self.group.optimizer.param_groups for p in settings["params"]}
        return {
            p: {key: group_checkpoint.place_state_value(key, value, p, group_of[id(p)]) for key, value in state.items()}
            for p, state in zip(self.group.parameters, received["states"], strict=True)
        }

    @torch.no_grad()
    def _take(self, received: ReceivedState) -> None:
        """Install the received model and optimizer state, discarding local changes. Raises PeerLost."""
        group = self.group
        if obstacle := self.obstacle():
            raise PeerLost(f"worker-{self.process_group.rank()} cannot be replaced alone: {obstacle}")
        self._take_weights(received)
        group.optimizer.state.clear()
        group.optimizer.state.update({p: state for p, state in self._states_on_device(received).items() if state})
        group.since_step.reset()
        self._frozen_at_step.reset()

    @torch.no_grad()
    def _take_weights(self, received: ReceivedState) -> None:
        local = _tensors(self.group)
        for name, tensor in received["tensors"].items():
            local[name].copy_(tensor)
        self.group.buffers.take()
        self.group.buffers.mark_received()


def _obstacle_of_state(group: RingOptimizer) -> str | None:
    state = group.optimizer.state
    if set(state) - set(group.parameters):
        return "the optimizer has a state that belongs to no parameter"
    tensors = (value for each in state.values() for value in each.values() if isinstance(value, torch.Tensor))
    if any(is_wrapper(unwrapped(tensor)) for tensor in tensors):
        return "the optimizer's state has wrapper tensors"
    plain = [{k: v for k, v in each.items() if not isinstance(v, torch.Tensor)} for each in state.values()]
    try:
        state_values.encode(plain)
    except TypeError as error:
        return f"the optimizer's state{error}"
    return None


def _settings(optimizer: torch.optim.Optimizer) -> list[list[tuple[str, Any]]]:
    """Return comparable settings. A learning rate may be a tensor on some workers and a float on others."""
    groups = group_settings(optimizer)
    return [sorted((k, v.tolist() if hasattr(v, "tolist") else v) for k, v in settings.items()) for settings in groups]


def _tensors(group: RingOptimizer) -> dict[str, torch.Tensor]:
    """Return every tensor of the model and the optimizer once, by name."""
    model = uncompiled(group.model)
    out = dict[str, torch.Tensor]()
    seen = set[int]()
    named = stored([*model.named_parameters(), *model.named_buffers()]).items()
    for name, tensor in [*named, *((f"optimizer.{i}", p) for i, p in enumerate(group.parameters))]:
        if id(tensor) not in seen:
            seen.add(id(tensor))
            out[name] = tensor
    return out


def _same(one: Any, other: Any) -> bool:
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        return one.keys() == other.keys() and all(_same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_same, one, other))
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        return _equal(one, other)
    return type(one) is type(other) and bool(one == other)


def _equal(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Compare two tensors, treating NaNs as equal."""
    other = other.to(one.device)
    if _layout(one) != _layout(other):
        return False
    return torch.equal(one, other) or bool(((one == other) | (one.isnan() & other.isnan())).all())


def _layout(tensor: torch.Tensor) -> tuple[torch.Size, torch.dtype]:
    return tensor.shape, tensor.dtype
