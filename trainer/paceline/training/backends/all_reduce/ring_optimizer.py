"""The hooks that run before and after each step of an optimizer in a ring."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch.distributed import ReduceOp

from paceline.base._torch.optimizer_hooks import ADDED_LATE, on_step
from paceline.base._torch.tensors import inner_tensors
from paceline.base.parameters import group_settings, trained_parameters, trains_exactly
from paceline.diagnosis.probe.wait_time import Waiting
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline.training.backends.all_reduce.bucket_policy import BucketPolicy
from paceline.training.backends.all_reduce.buffer_broadcast import Buffers
from paceline.training.backends.all_reduce.reducer import Reducer
from paceline.training.backends.all_reduce.reduction_order import ReductionOrder
from paceline.training.model import state_values
from paceline.training.model.finite_gradients import first_not_finite
from paceline_core.errors import UsageError
from paceline_core.spec import Gradients


class RingStepListener(Protocol):
    """The receiver of an optimizer's step events."""

    def before_update(self, group: "RingOptimizer") -> None:
        """Handle the start of an update, when gradients and settings are final."""

    def after_update(self, group: "RingOptimizer", skipped: bool) -> None:
        """Handle the end of a step. If it was `skipped`, the parameters are unchanged."""

    def not_finite(self, group: "RingOptimizer", name: str, own: str | None) -> None:
        """Handle a non-finite mean gradient; `own` names a non-finite local one. May raise NotFinite."""


@dataclass(eq=False)
class RingOptimizer:
    """One optimizer group in a ring. Before each update, it averages and clips gradients, and gets worker 0's buffers.

    `reducers` are all those that cover its parameters, its own first, because another optimizer may share some.

    Creating it broadcasts worker 0's model, and starts reducing the parameters that no reducer in `reducer_of` covers.
    A worker that `joins` a running ring gets the model during recovery instead.
    """

    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    names: list[str]
    reducer_of: dict[torch.Tensor, Reducer]  # Shared by all groups.
    process_group: Any
    gradients: Gradients
    policy: BucketPolicy
    listener: RingStepListener
    waiting: Waiting
    joins: bool = False
    order: ReductionOrder | None = None
    number: int = 0  # The number of its last step.
    reached: int = 0  # Steps up to this one were made without this process, and are replayed.
    calls_closures: bool = False
    has_adopted: bool = False  # Parameters were added to the optimizer.
    changes_settings: bool = False  # The optimizer changes its own parameter groups.
    # If worker 0 can be replaced, buffers are received before the update. Its replacement can then repeat the forward
    # pass with the same weights.
    is_replaceable: bool = False

    def __post_init__(self) -> None:
        self.parameters = trained_parameters(self.optimizer)
        device = self.parameters[0].device
        if not self.joins:
            spread([*self.parameters, *self.model.parameters(), *self.model.buffers()], self.process_group, device)
        own = {p: name for p, name in zip(self.parameters, self.names, strict=True) if p not in self.reducer_of}
        sparse = with_sparse_gradients(self.model)
        overlap = self.gradients.overlap
        reducer = Reducer(
            list(own), list(own.values()), sparse, self.process_group, self.waiting, self.policy, overlap, self.order
        )
        self.reducer_of.update(dict.fromkeys(own, reducer))
        self.reducers = list(dict.fromkeys([reducer, *(self.reducer_of[p] for p in self.parameters)]))
        self.buffers = Buffers(self.model, self.process_group, device)
        self.checks_gradients = self.gradients.on_non_finite.checks_gradients
        self.sent_bytes = sum(self.policy.sent_bytes(p) for p in self.parameters if p.requires_grad)
        self.since_step = TensorWatcher.quick(self.parameters)
        self.start_counting()
        self._evaluates = False  # The current step has a closure.
        # The gradients, while they are hidden from the optimizer.
        self._hidden: list[torch.Tensor | None] | None = None
        self._settings: bytes | None = None  # A third-party optimizer's settings at the start of the update.
        if self.checks_gradients:
            for reducer in self.reducers:
                reducer.watch()
        on_step(self.optimizer, self._before, self._after)

    def start(self, step: int, is_replaceable: bool) -> None:
        """Continue the count of steps from a checkpoint or snapshot, before the first step."""
        self.number = step
        self.is_replaceable = is_replaceable

    def replay_until(self, step: int) -> None:
        """Replay the steps up to this one, which the others have made without this process."""
        self.reached = step

    def count_step(self) -> None:
        """Count a step, which may have been replayed."""
        self.number += 1

    def start_counting(self) -> None:
        """Mark all reductions so far as belonging to earlier steps, so that the next step needs a new one."""
        self._seen = [reducer.passes for reducer in self.reducers]

    def _before(self, _: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.waiting.script_ended()
        closure = arguments[1] if len(arguments) > 1 else named.get("closure")
        self._evaluates = callable(closure)
        self.calls_closures = self.calls_closures or self._evaluates
        if closure is not None and self._evaluates:  # It computes gradients within the step, maybe repeatedly.
            return (arguments[0], self._evaluated(closure), *arguments[2:]), _without(named, "closure")
        self._settle()
        if self.buffers:
            self.buffers.begin()
            if self.is_replaceable:
                self._end_exchange()
        self.listener.before_update(self)
        if self.steps_to_replay:
            self._hide_gradients()
        elif self.checks_gradients:
            self._skip_if_not_finite()
        if self.is_replaceable and not _is_torchs_own(self.optimizer):
            self._settings = _settings(self.optimizer)
        return None

    @property
    def shared(self) -> tuple[int, int]:
        """Return the number of gradient reductions and buffer broadcasts in this attempt."""
        return self.reducers[0].passes, self.buffers.exchanges

    def mark_synchronized(self) -> None:
        """Record that every worker has loaded the same weights and buffers, so none need to be sent."""
        self.since_step.reset()
        self.buffers.mark_synchronized()

    def loaded_state(self) -> None:
        """Return None, because a ring's checkpoint holds the optimizer state as the script left it."""

    @property
    def hides_gradients(self) -> bool:
        """Return True during a step whose gradients are hidden from the optimizer, so that it changes nothing."""
        return self._hidden is not None

    @property
    def steps_to_replay(self) -> int:
        """Return the number of steps that remain to be replayed, including the current one."""
        return max(0, self.reached - self.number)

    def _end_exchange(self) -> None:
        self.waiting.begin_buffers()
        self.buffers.end()
        self.waiting.end()

    def _after(self, *_: Any) -> None:
        if self.buffers and (self._evaluates or not self.is_replaceable):
            if self._evaluates:  # The model ran within this step.
                self.buffers.begin()
            self._end_exchange()
        self.since_step.reset()
        if self._settings is not None:
            self.changes_settings = self.changes_settings or self._settings != _settings(self.optimizer)
            self._settings = None
        skipped = self._hidden is not None
        if self._hidden is not None:
            for parameter, gradient in zip(self.parameters, self._hidden, strict=True):
                parameter.grad = gradient
            self._hidden = None
        self.listener.after_update(self, skipped)

    def _skip_if_not_finite(self) -> None:
        """Skip the update if the mean gradient is not finite. Every worker sees the same mean; a GradScaler checks
        itself.
        """
        if getattr(self.optimizer, "found_inf", None) is not None:
            return
        index = first_not_finite([p.grad for p in self.parameters])
        if index is None:
            return
        own = next((name for r in self.reducers if (name := r.own_not_finite()) is not None), None)
        self.listener.not_finite(self, self.names[index], own)
        self._hide_gradients()

    def _hide_gradients(self) -> None:
        """Hide the gradients, so that the optimizer changes nothing."""
        self._hidden = [p.grad for p in self.parameters]
        for parameter in self.parameters:
            parameter.grad = None

    def _settle(self) -> None:
        """Finish averaging the gradients, and clip them."""
        if not trains_exactly(self.optimizer, self.parameters):
            if not set(self.parameters) <= set(trained_parameters(self.optimizer)):
                raise UsageError(ADDED_LATE)
            self._adopt()
        self._seen = [reducer.settle(seen) for reducer, seen in zip(self.reducers, self._seen, strict=True)]
        if self.gradients.max_norm is not None:
            _clip(self.parameters, self.gradients.max_norm, getattr(self.optimizer, "grad_scale", None))

    def _adopt(self) -> None:
        """Include the parameter groups that were added since the last step, with worker 0's values."""
        self.has_adopted = True
        known = set(self.parameters)
        new = [p for p in trained_parameters(self.optimizer) if p not in known]
        named: dict[torch.Tensor, str] = {p: name for name, p in self.model.named_parameters()}
        names = [named.get(p, f"optimizer.{i}") for i, p in enumerate(new, len(known))]
        spread(new, self.process_group, self.parameters[0].device)
        own = [(p, name) for p, name in zip(new, names, strict=True) if p not in self.reducer_of]
        self.reducers[0].reduce()  # Finish with the old bucket layout first.
        self.reducers[0].add([p for p, _ in own], [name for _, name in own])
        self.reducers[0].reduce()
        self.reducer_of.update((p, self.reducers[0]) for p, _ in own)
        name_of = dict(zip([*self.parameters, *new], [*self.names, *names], strict=True))
        self.parameters = trained_parameters(self.optimizer)
        self.names = [name_of[p] for p in self.parameters]
        self.since_step = TensorWatcher.quick(self.parameters)

    def _evaluated(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap a closure so that it averages the gradients and, if the optimizer depends on it, the loss."""
        common = _depends_on_loss(self.optimizer)

        def evaluate() -> Any:
            with torch.enable_grad():
                loss = closure()
            self._settle()
            if common and loss is not None:
                loss = self._mean(loss)
            self.listener.before_update(self)
            return loss

        return evaluate

    def _mean(self, loss: Any) -> Any:
        device = self.parameters[0].device
        value = torch.as_tensor(loss, dtype=getattr(loss, "dtype", torch.float64), device=device).detach().clone()
        self.process_group.allreduce([value], ReduceOp.SUM).wait()
        mean = value / self.process_group.size()
        return mean if isinstance(loss, torch.Tensor) else mean.item()


def _clip(parameters: Iterable[torch.Tensor], most: float, scale: torch.Tensor | None) -> None:
    """Clip like clip_grad_norm_. `scale` is the GradScaler's, if a fused optimizer unscales within its step."""
    known = [p for p in parameters if p.grad is not None]
    norm = torch.nn.utils.get_total_norm([p.grad for p in known if p.grad is not None])
    torch.nn.utils.clip_grads_with_norm_(known, most, norm if scale is None else norm / scale)


def _depends_on_loss(optimizer: torch.optim.Optimizer) -> bool:
    """Return True if the optimizer may depend on the loss. Of torch's own, only LBFGS does."""
    return not _is_torchs_own(optimizer) or isinstance(optimizer, torch.optim.LBFGS)


def _is_torchs_own(optimizer: torch.optim.Optimizer) -> bool:
    return type(optimizer).__module__.startswith("torch.optim.")


def _settings(optimizer: torch.optim.Optimizer) -> bytes:
    return state_values.encode(group_settings(optimizer))


def _without(named: dict[str, Any], key: str) -> dict[str, Any]:
    return {k: v for k, v in named.items() if k != key}


def with_sparse_gradients(model: torch.nn.Module) -> set[torch.Tensor]:
    """Return the parameters whose gradients are sparse."""
    kinds = (torch.nn.Embedding, torch.nn.EmbeddingBag)
    return {module.weight for module in model.modules() if isinstance(module, kinds) and module.sparse}


def spread(tensors: Sequence[torch.Tensor], process_group: Any, device: torch.device, root: int = 0) -> None:
    """Broadcast one worker's tensors as bytes, because not every backend supports every dtype."""
    sent = []
    for tensor in dict.fromkeys(inner for each in tensors for inner in inner_tensors(each).values()):
        raw = tensor.detach().contiguous().view(-1).view(torch.uint8).to(device)
        if len(raw):
            sent.append((tensor, raw, process_group.broadcast(raw, root)))
    for tensor, raw, work in sent:
        work.wait()
        tensor.detach().copy_(raw.view(tensor.dtype).view(tensor.shape))
