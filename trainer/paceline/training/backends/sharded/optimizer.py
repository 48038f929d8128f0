"""The hooks that run before and after each step of a sharded model's optimizer."""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

import torch
import torch.distributed as dist

from paceline.base._torch import sharding
from paceline.base._torch.device import upload
from paceline.base._torch.optimizer_hooks import ADDED_LATE, on_step
from paceline.base._torch.tensors import multiply_each, norm_each, stored, uncompiled
from paceline.base.parameters import trained_parameters, trains_exactly
from paceline.training.backends.sharded.layout import Layout
from paceline.training.model.description import parameter_names
from paceline.training.model.finite_gradients import DOTTED, HALVES
from paceline.training.model.signature import Signature, TensorInfo
from paceline_core.errors import UsageError
from paceline_core.spec import Gradients

CLIP_EPSILON = 1e-6  # As in torch's clip_grad_norm_.


class ShardedStepListener(Protocol):
    """The receiver of an optimizer's step events."""

    def before_update(self, group: "ShardedOptimizer") -> None:
        """Handle the start of an update, when the gradients are reduced."""

    def not_finite(self, group: "ShardedOptimizer", name: str) -> None:
        """Handle a non-finite mean gradient. May raise NotFinite."""

    def after_update(self, group: "ShardedOptimizer", skipped: bool) -> None:
        """Handle the end of a step. If it was `skipped`, the parameters are unchanged."""


class ShardedOptimizer:
    """One optimizer group of a sharded model. Before each update, it checks and clips the gradients of all shards.

    It keeps the sharded parameters, because FSDP2 replaces them with whole ones in the model while that computes.
    """

    shared = 0, 0  # Nobody replays a sharded model's steps.
    steps_to_replay = 0

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        signature: Signature,
        layout: Layout,
        gradients: Gradients,
        listener: ShardedStepListener,
        device: torch.device,
    ) -> None:
        self.model = model
        self.optimizer = optimizer
        self.signature = _with_own_names(signature)
        self.parameters = trained_parameters(optimizer)
        self.number = 0  # The number of its last step.
        named = stored(uncompiled(model).named_parameters())
        self.frozen = {sharding.own_name(info.name): named[info.name] for info in signature.frozen}
        self.chunks = [layout.chunk(parameter, index) for index, parameter in enumerate(self.parameters)]
        self.names = parameter_names(model)
        self._buffer_names = [info.name for info in signature.buffers]
        self._max_norm = gradients.max_norm
        self._checks_gradients = gradients.on_non_finite.checks_gradients
        self._listener = listener
        self._device = device  # The workers communicate on it.
        self._hidden: list[torch.Tensor | None] | None = None  # The gradients, while the optimizer must not see them.
        on_step(optimizer, self._before, self._after)

    def start(self, step: int) -> None:
        """Continue the count of steps from a checkpoint."""
        self.number = step

    def buffers(self) -> dict[str, torch.Tensor]:
        """Return the model's current buffers, unless an earlier group has the same model."""
        current = dict(uncompiled(self.model).named_buffers())
        return {sharding.own_name(name): current[name] for name in self._buffer_names}

    def loaded_state(self) -> None:
        """Return None, because the checkpoint holds the optimizer state as the script left it."""

    def _before(self, _: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        closure = arguments[1] if len(arguments) > 1 else named.get("closure")
        if not callable(closure):
            self._settle()
            return None
        others = {key: value for key, value in named.items() if key != "closure"}
        return (arguments[0], self._settling(closure), *arguments[2:]), others

    def _settling(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        def evaluate() -> Any:
            loss = closure()
            self._settle()
            return loss

        return evaluate

    @torch.no_grad()
    def _settle(self) -> None:
        if not trains_exactly(self.optimizer, self.parameters):
            raise UsageError(ADDED_LATE)
        self._listener.before_update(self)
        checks = self._checks_gradients and getattr(self.optimizer, "found_inf", None) is None  # A GradScaler's job.
        if not checks and self._max_norm is None:
            return
        gradients = self._local_gradients()
        squares = self._squared_norms(gradients)
        if any(gradient.is_cpu for gradient in gradients.values()):
            squares = squares.cpu()  # With offloading, the check and the clipping share this one wait.
        if checks and (index := _first_not_finite(squares)) is not None:
            self._listener.not_finite(self, self.signature.parameters[index].name)
            self._hidden = [parameter.grad for parameter in self.parameters]
            for parameter in self.parameters:
                parameter.grad = None
        elif self._max_norm is not None and gradients:
            scale = getattr(self.optimizer, "grad_scale", None)  # A fused optimizer unscales within its step.
            norm = squares.sum().sqrt() / (1 if scale is None else scale)
            factor = (self._max_norm / (norm + CLIP_EPSILON)).clamp(max=1.0)
            shards = list(gradients.values())
            multiply_each(shards, factor.to(shards[0].device))

    def _local_gradients(self) -> dict[int, torch.Tensor]:
        """Return this worker's shard of each gradient, by index.

        With sequence parallelism, some gradients are partial sums, which must first be added up across the workers.
        """
        gradients = {}
        parameter: Any
        for index, parameter in enumerate(self.parameters):
            if sharding.is_dtensor(parameter.grad) and parameter.grad.placements != parameter.placements:
                parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
            if parameter.grad is not None:
                gradients[index] = sharding.local(parameter.grad)
        return gradients

    def _squared_norms(self, gradients: dict[int, torch.Tensor]) -> torch.Tensor:
        """Return the squared norm of each parameter's whole gradient. All workers get the same values."""
        squares = torch.zeros(len(self.parameters), dtype=torch.float64, device="cpu")
        by_dtype: dict[torch.dtype, dict[int, torch.Tensor]] = {}
        for index, gradient in gradients.items():
            if not (self.chunks[index].is_owner and gradient.numel()):
                continue
            if gradient.is_cpu and gradient.dtype in DOTTED and gradient.is_contiguous():
                squares[index] = torch.dot(gradient.view(-1), gradient.view(-1))  # This takes half as long as a norm.
            else:
                by_dtype.setdefault(gradient.dtype, {})[index] = gradient
        squares = upload(squares, self._device)
        for dtype, owned in by_dtype.items():
            norms = torch.stack(norm_each(list(owned.values()), torch.float32 if dtype in HALVES else None))
            norms = upload(norms, self._device) if norms.is_cpu else norms
            indices = torch.tensor(list(owned), dtype=torch.int64, device="cpu")  # Indexing with a list would wait.
            squares.index_copy_(0, upload(indices, self._device), norms.to(squares).square())
        dist.all_reduce(squares)
        return squares

    def _after(self, *_: Any) -> None:
        hidden = self._hidden
        self._hidden = None
        for parameter, gradient in zip(self.parameters, hidden or (), strict=False):
            parameter.grad = gradient
        self.number += 1
        self._listener.after_update(self, skipped=hidden is not None)


def _first_not_finite(squares: torch.Tensor) -> int | None:
    """Return the index of the first value that is not finite. On a GPU, this synchronizes with the device."""
    return next((index for index, value in enumerate(squares.tolist()) if not math.isfinite(value)), None)


def _with_own_names(signature: Signature) -> Signature:
    """Return the signature with wrapper prefixes removed from its names, so that checkpoints do not depend on them."""

    def renamed(infos: tuple[TensorInfo, ...]) -> tuple[TensorInfo, ...]:
        return tuple(replace(info, name=sharding.own_name(info.name)) for info in infos)

    return replace(
        signature,
        parameters=renamed(signature.parameters),
        frozen=renamed(signature.frozen),
        buffers=renamed(signature.buffers),
        transient=tuple(map(sharding.own_name, signature.transient)),
        aliases={sharding.own_name(alias): sharding.own_name(name) for alias, name in signature.aliases.items()},
    )
