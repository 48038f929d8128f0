"""Large gradients on a CPU, which the streaming ring reads from their own memory."""

from collections.abc import Sequence
from typing import Any

import torch

from paceline.base._torch.tensors import has_own_memory
from paceline.training.backends.all_reduce.reduction_bucket import GradientBucket, ReductionBucket
from paceline.training.backends.all_reduce.ring_rounds import Summand


class StreamedBucket(ReductionBucket):
    """Gradients whose means are streamed into a buffer, so that the reduction can be repeated in a rebuilt ring."""

    _summands: Sequence[Summand] = ()

    def launch(self, group: Any) -> None:
        """Start averaging the current gradients. Raises RuntimeError if one is sparse."""
        buffer = self._begin()
        gradients: list[Any] = self._gradients
        if self.adds and all(_is_flat(gradient, buffer.flat.dtype) for gradient in gradients):
            buffer.presence.fill_(1)
            self._fill_common()
            sources = [gradient.detach() for gradient in gradients]
        else:
            self._fill()
            sources = buffer.views
        pairs = zip(sources, buffer.views, strict=True)
        self._summands = [Summand(source.view(-1), target.view(-1), self.watches) for source, target in pairs]
        self._divisor = 1
        self._work = group.mean([*self._summands, Summand(buffer.flags, buffer.flags)], self.world_size)

    def _check_own(self, _: Sequence[torch.Tensor | None]) -> None:
        self._own_norms = _not_finite(self._summands)
        self._summands = ()


class InPlaceBucket(GradientBucket):
    """Gradients of one dtype that are overwritten with their means, without a buffer.

    A gradient is copied only if it is not contiguous, or if another tensor shares its memory. A parameter without a
    gradient on any worker keeps none. If only some workers have one, the others count as zeros.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], world_size: int) -> None:
        super().__init__(parameters, world_size)
        self._presence = torch.empty(len(parameters), dtype=parameters[0].dtype, device="cpu")
        self._summands: list[Summand] = []
        self._copies: dict[int, torch.Tensor] = {}

    def launch(self, group: Any) -> None:
        """Start averaging the current gradients. Raises RuntimeError if one is sparse."""
        self._summands = []
        self._copies = {}
        self._presence.fill_(1)
        for index, parameter in enumerate(self.parameters):
            values = parameter.grad
            if values is None:
                values = self._copies[index] = parameter.new_zeros(parameter.shape)
                self._presence[index] = 0
            elif not (_is_flat(values, parameter.dtype) and has_own_memory(values)):
                values = self._copies[index] = parameter.new_empty(parameter.shape).copy_(values)
            flat = values.detach().view(-1)
            self._summands.append(Summand(flat, flat, self.watches))
        self._work = group.mean([*self._summands, Summand(self._presence, self._presence)], self.world_size)

    def write(self) -> list[int]:
        """Write back the means of copied gradients, and return the indices of parameters with no gradient anywhere."""
        self._own_norms = _not_finite(self._summands)
        nowhere = []
        for index, mean in self._copies.items():
            parameter = self.parameters[index]
            if parameter.grad is not None:
                parameter.grad.copy_(mean)
            elif self._presence[index]:
                parameter.grad = torch.empty_like(parameter, requires_grad=False).copy_(mean)
            else:
                nowhere.append(index)
        self._summands = []
        self._copies = {}
        return nowhere


def _is_flat(gradient: torch.Tensor | None, dtype: torch.dtype) -> bool:
    """Return True if the gradient exists, and its memory can be sent as it is."""
    if gradient is None or gradient.layout is not torch.strided:
        return False
    return gradient.dtype == dtype and gradient.is_contiguous()


def _not_finite(summands: Sequence[Summand]) -> list[tuple[int, float]]:
    """Return (index, infinity) for each local gradient that was not finite."""
    return [(index, torch.inf) for index, summand in enumerate(summands) if not summand.is_finite()]
