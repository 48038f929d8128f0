"""Checksums of the weights, by which the coordinator sees whether all workers hold the same."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy
import torch

STEPS = 500  # between two checksums: one costs about a tenth of a step, so less than 0.1 % of the time
LARGEST, VALUES = 3, 64  # tensors that are looked at, and about how many values of each
PLAIN = (torch.float32, torch.float64, torch.float16)  # which numpy has too
FIRST = (1, 10, 100)  # and early, because workers that differ mostly do from the start


def due(step: int, last: int | None) -> bool:
    """Whether the weights are compared after this step, of `last`: the same on every worker."""
    return step % STEPS == 0 or step in FIRST or step == last


def checksums(parameters: Sequence[torch.Tensor]) -> torch.Tensor:
    """A sum over the bits of each, of shape [len(parameters)] and int64; it is not waited for on a GPU."""
    device = parameters[0].device
    return torch.stack([_bits(p.detach()).to(device) for p in parameters])


class Unchanged:
    """Whether weights are still what the last step made of them: a script may load others after it, for a test.

    Changes through .data leave a tensor's version as it is: they are looked for in some values of the smallest and the
    largest tensors, and in where these lie, so that a model that is halved or moved is seen too. It is noted in each
    step, with as few calls as can be.
    """

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        by_size = sorted((p for p in parameters if p.numel()), key=torch.Tensor.numel)
        self._watched = list(dict.fromkeys([*by_size[:1], *by_size[-LARGEST:]]))
        self._places: list[tuple[int, torch.Size, torch.dtype]] = []
        self._samples: list[Any] = []  # of each that is watched, the places of values in numpy's array, if it has one
        self.note()

    def note(self) -> None:
        """A step has ended."""
        places = self._find_places()
        if places != self._places:
            self._places, self._samples = places, [_sample(p) for p in self._watched]
        self._versions, self._copies = self._sum_versions(), self._copy()

    def __bool__(self) -> bool:
        if self._versions != self._sum_versions() or self._places != self._find_places():
            return False
        return all(map(_are_equal, self._copies, self._copy()))

    def _find_places(self) -> list[tuple[int, torch.Size, torch.dtype]]:
        return [(p.data_ptr(), p.shape, p.dtype) for p in self._watched]

    def _copy(self) -> list[Any]:
        return [
            _some(p) if sample is None else p.detach().numpy().take(sample)
            for p, sample in zip(self._watched, self._samples, strict=True)
        ]

    def _sum_versions(self) -> int:
        return sum([p._version for p in self._parameters])


def _sample(parameter: torch.Tensor) -> Any:
    """The places of some of its values, for numpy, whose calls take less than torch's; None where it lacks the type."""
    if not parameter.is_cpu or parameter.dtype not in PLAIN or not parameter.is_contiguous():
        return None
    return numpy.arange(0, parameter.numel(), max(1, parameter.numel() // VALUES))


def _some(parameter: torch.Tensor) -> torch.Tensor:
    """A copy of some of its values."""
    whole = parameter.detach()
    if not whole.is_contiguous():
        return whole[tuple(n // 2 for n in whole.shape)].clone()
    return whole.view(-1)[:: max(1, parameter.numel() // VALUES)].clone()


def _are_equal(one: Any, other: Any) -> bool:
    return torch.equal(one, other) if isinstance(one, torch.Tensor) else bool((one == other).all())


def told(step: int, pair: int, names: Sequence[str], sums: torch.Tensor) -> Mapping[str, object]:
    """The checksums as they are sent."""
    return {"step": step, "pair": pair, "sums": dict(zip(names, sums.tolist(), strict=True))}


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    """The sum, modulo 2^64, of the tensor's bytes taken as int64: seven times as fast as of narrower integers."""
    flat = tensor.contiguous().view(-1).view(torch.uint8)
    whole = len(flat) // 8 * 8
    if flat.storage_offset() % 8:
        flat = flat.clone()
    return flat[:whole].view(torch.int64).sum() + flat[whole:].sum()
