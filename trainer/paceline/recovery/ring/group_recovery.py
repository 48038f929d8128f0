"""One model and its optimizer in a ring that is made anew: what of it could not be repeated, and what a newcomer takes.

A newcomer's script comes to where it asks for the batch in which the ring broke, as every other worker's did. It is
given the weights as they were there: small buffers are copied at each ask, and of what is larger it is only noted
whether it has changed since.
"""

from collections.abc import Mapping
from typing import Any
from zlib import crc32

import torch

from paceline._torch.grad_scaler import current_scale
from paceline._torch.tensor_watcher import TensorWatcher
from paceline._torch.tensors import uncompiled
from paceline.backends.all_reduce import group_checkpoint
from paceline.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.checkpoint import state_values
from paceline.recovery.ring.process_group import RingGroup
from paceline_core.errors import PeerLost

COMPARED_OFTEN, COMPARED_SELDOM = 200, 50  # updates after a ring was made anew: settings in each, and then now and then
Given = dict[str, Any]


class PairRecovery:
    """Of one pair. A newcomer's takes what it was `given` once its script is where the others' are."""

    def __init__(self, pair: RingOptimizer, group: RingGroup) -> None:
        self.pair, self.group = pair, group
        trained = set(pair.parameters)
        frozen = [p for p in uncompiled(pair.model).parameters() if p not in trained]
        self._at_ask = [TensorWatcher.quick(each) for each in (pair.parameters, frozen) if each]
        self._frozen_at_step = TensorWatcher.quick(frozen)
        self._passes = self._passes_at_step = pair.reducers[0].passes  # when the script asked for a batch, and before
        self._stepped = False  # since then
        self._given: Given | None = None
        self._begins = False  # whether the script was where this process goes on
        self._taken = False  # what was given, at the end of the last step that was made again
        self._was_changed = False  # of what was given: the weights, after that step
        self._common_after: int | None = None  # The last step before the rebuild; None if there was no rebuild.
        self._to_verify: Given | None = None
        self._scale: float | None = None  # a GradScaler's, in the newest step of all
        pair.optimizer.register_step_pre_hook(self._note_scale)

    def asks(self, count: int) -> bool:
        """The script asks for a batch, the `count`-th time since the last step; whether it has come to its place.

        Raises PeerLost when it made other steps.
        """
        given, comes = self._given, False
        if given is not None and self.pair.repeats and not self._begins:
            self._take_weights(given)  # before, a script may have loaded others
        elif given is not None and not self.pair.repeats and count == given["asks"]:
            comes = True
            self._come_to_its_place(given)
        self._begins = True
        for each in self._at_ask:
            each.reset()
        self.pair.buffers.note()
        self._stepped, self._passes = False, self.pair.reducers[0].passes
        return comes

    def stepped(self) -> None:
        """A step has ended. Raises PeerLost.

        What is given is taken here already, for what the script does before it asks for the next batch.
        """
        self._stepped, self._was_changed = True, False
        self._passes_at_step = self.pair.reducers[0].passes
        self._frozen_at_step.reset()
        if self._given is not None and not self.pair.repeats and not self._given["changed"]:
            self._take(self._given)
            self._taken = True

    @property
    def changed(self) -> bool:
        """Whether weights are others than the last step made them."""
        return self._was_changed or self.pair.since_step.has_changed() or self._frozen_at_step.has_changed()

    def obstacle(self) -> str | None:
        """Why what this worker does could not be repeated, if so."""
        pair = self.pair
        if pair.calls_closures:
            return "the optimizer calls a closure"
        if pair.has_adopted:
            return "parameters were added to the optimizer"
        if pair.changes_settings:
            return "the optimizer changes settings of its parameter groups"
        if any(each.has_sparse for each in pair.reducers):
            return "gradients are sparse"
        return pair.buffers.obstacle() or _obstacle_of_state(pair)

    def obstacle_with_newcomer(self) -> str | None:
        """Why another could not begin where this worker's script asked for its batch, if so."""
        if self._stepped:
            return "a step was made after the batch was asked for"
        if any(watcher.has_changed() for watcher in self._at_ask):
            return "weights were changed after the batch was asked for"
        if self.pair.reducers[0].passes - self._passes_at_step > 1:
            # only the last means are kept, and the script may have made something of those before
            return "gradients were reduced several times since the last step (accumulate them in paceline.no_sync())"
        if self.changed and self.pair.buffers.noted_others():
            return "weights and buffers were changed after the last step"
        return None

    def content(self, asks: int) -> Given:
        """What a newcomer is given; the script has asked so often for a batch since the last step."""
        return {
            "asks": asks,
            "changed": self.changed,
            "passes": self._passes,
            "passes at step": self._passes_at_step,
            "tensors": {name: tensor.detach() for name, tensor in _tensors(self.pair).items()},
            "buffers": self.pair.buffers.noted(),
            "buffers changed": self.pair.buffers.noted_others(),
            "states": [dict(self.pair.optimizer.state.get(p, {})) for p in self.pair.parameters],
        }

    def give(self, given: Given) -> None:
        """Hold it, and compute with these weights meanwhile. Raises PeerLost where they are of another model."""
        held, tensors = _tensors(self.pair), given["tensors"]
        if {n: _layout(t) for n, t in held.items()} != {n: _layout(t) for n, t in tensors.items()}:
            raise PeerLost("another worker's model has other tensors than this worker's")
        self._given, self._taken = given, False
        self.group.refuses = PeerLost(
            "after the steps that it made again, the script did not ask paceline.shard() for a batch as often as the "
            "others' did"
        )
        self._take_weights(given)

    def compare_settings(self, updates: int) -> None:
        """From the next reduction on, after so many updates: what began anew with a newcomer's script may differ."""
        self._common_after, self._scale = updates, None

    def settings_checksum(self) -> int | None:
        """Of the settings; None where they are not compared, which is the same on all workers."""
        if self._common_after is None:
            return None
        since = self.pair.number - self._common_after
        if since > COMPARED_OFTEN and since % COMPARED_SELDOM:
            return None
        return crc32(repr((self._scale, _settings(self.pair.optimizer))).encode())

    def _note_scale(self, *_: Any) -> None:
        if self._common_after is not None and self.pair.number >= self._common_after:
            self._scale = current_scale(self.pair.optimizer)

    def _come_to_its_place(self, given: Given) -> None:
        """Raises PeerLost."""
        made, buffers = self.pair.reducers[0].passes, self.pair.buffers
        if made != given["passes"]:
            raise PeerLost(
                f"after update {self.pair.number} the others had reduced gradients {given['passes']} times, and the "
                f"script here {made} times: it left out other steps, as a GradScaler does"
            )
        if given["buffers changed"] and not self._taken:
            raise PeerLost("each worker's buffers were changed after the last step, and here no step was made again")
        if given["buffers changed"]:  # by passes with its own data, perhaps: so they were here
            buffers.note()
        self._take(given)
        buffers.set_noted(buffers.noted() if given["buffers changed"] else given["buffers"])
        self._passes_at_step, self._was_changed = given["passes at step"], given["changed"]
        self._given, self.group.refuses = None, None
        self._to_verify = given

    def verify_rejoin(self) -> None:
        """Where gradients are reduced next, the others' group broke: all must be as it was there. Raises PeerLost.

        So a script is found that changes weights between asking for a batch and here: it has changed them twice.
        """
        given = self._to_verify
        if given is None:
            return
        held = _tensors(self.pair)
        small = {id(t) for t in self.pair.buffers.small()}  # these follow each worker's own data
        other = {n: t for n, t in given["tensors"].items() if id(held[n]) not in small}
        differ = [n for n, t in other.items() if not _equal(held[n], t)]
        states = self._placed(given)
        if any(not _same(self.pair.optimizer.state.get(p, {}), state) for p, state in states.items()):
            differ.append("the optimizer's state")
        if differ:
            raise PeerLost(
                f"worker-{self.group.rank()} cannot take the lost one's place alone: "
                f"the script has changed {differ[0]} after it asked for a batch"
            )
        self._to_verify = None

    def _placed(self, given: Given) -> dict[torch.Tensor, dict[str, Any]]:
        group_of = {id(p): group for group in self.pair.optimizer.param_groups for p in group["params"]}
        return {
            p: {key: group_checkpoint.placed(key, value, p, group_of[id(p)]) for key, value in state.items()}
            for p, state in zip(self.pair.parameters, given["states"], strict=True)
        }

    @torch.no_grad()
    def _take(self, given: Given) -> None:
        """The model and the optimizer's state, whatever the script has made of them here. Raises PeerLost."""
        pair = self.pair
        if obstacle := self.obstacle():
            raise PeerLost(f"worker {self.group.rank()} cannot take the lost one's place alone: {obstacle}")
        self._take_weights(given)
        pair.optimizer.state.clear()
        pair.optimizer.state.update({p: state for p, state in self._placed(given).items() if state})
        pair.since_step.reset()
        self._frozen_at_step.reset()

    @torch.no_grad()
    def _take_weights(self, given: Given) -> None:
        held = _tensors(self.pair)
        for name, tensor in given["tensors"].items():
            held[name].copy_(tensor)
        self.pair.buffers.take()
        self.pair.buffers.are_set()


def _obstacle_of_state(pair: RingOptimizer) -> str | None:
    state = pair.optimizer.state
    if set(state) - set(pair.parameters):
        return "the optimizer has a state that belongs to no parameter"
    plain = [{k: v for k, v in each.items() if not isinstance(v, torch.Tensor)} for each in state.values()]
    try:
        state_values.encode(plain)
    except TypeError as error:
        return f"the optimizer's state{error}"
    return None


def _settings(optimizer: torch.optim.Optimizer) -> list[list[tuple[str, Any]]]:
    """Of each group. A learning rate may be a tensor, or numpy's, on some workers and a plain number on others."""
    groups = [{k: v for k, v in group.items() if k != "params"} for group in optimizer.param_groups]
    return [sorted((k, v.tolist() if hasattr(v, "tolist") else v) for k, v in group.items()) for group in groups]


def _tensors(pair: RingOptimizer) -> dict[str, torch.Tensor]:
    """All that the model and the optimizer hold, each tensor once."""
    model, out, seen = uncompiled(pair.model), dict[str, torch.Tensor](), set[int]()
    named = [*model.named_parameters(), *model.named_buffers()]
    for name, tensor in [*named, *((f"optimizer.{i}", p) for i, p in enumerate(pair.parameters))]:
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
    """Also where both are not a number."""
    other = other.to(one.device)
    if _layout(one) != _layout(other):
        return False
    return torch.equal(one, other) or bool(((one == other) | (one.isnan() & other.isnan())).all())


def _layout(tensor: torch.Tensor) -> tuple[torch.Size, torch.dtype]:
    return tensor.shape, tensor.dtype
