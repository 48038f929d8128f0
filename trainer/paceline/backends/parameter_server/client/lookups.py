"""One call of an embedding whose table is on the servers: its result from the pulled rows, and its gradient."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy
import torch
from torch.autograd.function import once_differentiable
from torch.nn import functional

from paceline._torch.remote_tensors import PendingTensor
from paceline.model.table_layout import Ids
from paceline_core.errors import UsageError


class Bags(NamedTuple):
    """The division of a lookup's ids into consecutive bags, each of which is summed or averaged."""

    lengths: Ids
    is_mean: bool
    weights: torch.Tensor | None  # One for each id.


class Lookup:
    """A lookup of flat `ids` in table number `table`. `fetch` must make the rows arrive, by calling `complete`.

    `add_gradient` receives the ids and their gradients during the backward pass.
    """

    def __init__(
        self,
        table: int,
        ids: Ids,
        device: torch.device,
        fetch: Callable[[], None],
        add_gradient: Callable[[Ids, torch.Tensor], None],
        *,
        shape: tuple[int, ...],
        padding: int | None = None,
        bags: Bags | None = None,
    ) -> None:
        self.table = table
        self.ids = ids
        self.device = device
        self.shape = shape  # Of the result.
        self._fetch = fetch
        self._add_gradient = add_gradient
        self._padding = padding
        self._bags = bags
        self._weights = None if bags is None or bags.weights is None else bags.weights.detach().clone()
        self._result: torch.Tensor | None = None
        self._rows: tuple[torch.Tensor, torch.Tensor] | None = None  # For the gradient of the samples' weights.
        self.is_trained = False

    def tensor(self, weight: torch.Tensor) -> torch.Tensor:
        """Return the result as a tensor that fetches its values when it is first used."""
        sample_weights = self._bags.weights if self._bags else None
        needs_gradient = weight.requires_grad or (sample_weights is not None and sample_weights.requires_grad)
        self.is_trained = needs_gradient and torch.is_grad_enabled()
        if not self.is_trained:
            return PendingTensor(self.result, self.shape, weight.dtype, self.device)
        result: torch.Tensor = _Differentiable.apply(self, weight, sample_weights)
        return result

    def result(self) -> torch.Tensor:
        """Return the values. Raises PeerLost."""
        if self._result is None:
            self._fetch()
        assert self._result is not None, "`fetch` completes every pending lookup"
        return self._result

    def complete(self, rows: torch.Tensor, positions: Ids) -> None:
        """Compute the result from rows on the lookup's device, and the position of each id among them."""
        index = self._tensor(positions)
        if self._bags is None:
            self._result = torch.embedding(rows, index.view(self.shape[:-1]))
            return
        lengths = self._bags.lengths
        offsets = self._tensor(lengths.cumsum() - lengths)
        mode = "mean" if self._bags.is_mean else "sum"
        self._result = functional.embedding_bag(index, rows, offsets, mode=mode, per_sample_weights=self._weights)
        if self._weights is not None:
            self._rows = rows, index

    def backward(self, gradient: torch.Tensor, for_table: bool, for_weights: bool) -> torch.Tensor | None:
        """Pass on the gradient of the rows, and return that of the samples' weights."""
        ids = self.ids
        gradient = gradient.reshape(-1, self.shape[-1])
        of_weights = None
        if self._bags is not None:
            lengths = self._bags.lengths
            if self._bags.is_mean:
                gradient = gradient / self._tensor(numpy.maximum(lengths, 1)[:, None])
            gradient = gradient.index_select(0, self._tensor(numpy.arange(len(lengths)).repeat(lengths)))
            if for_weights:
                self.result()
                assert self._rows is not None, "a lookup with weights keeps its rows"
                of_weights = (gradient * torch.embedding(*self._rows)).sum(1)
            if self._weights is not None:
                gradient = gradient * self._weights[:, None]
        elif self._padding is not None:
            kept = numpy.flatnonzero(ids != self._padding)
            ids = ids[kept]
            gradient = gradient.index_select(0, self._tensor(kept))
        if for_table:
            self._add_gradient(ids, gradient)
        return of_weights

    def _tensor(self, values: Ids) -> torch.Tensor:
        return torch.from_numpy(values).to(self.device)


class _Differentiable(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, lookup: Lookup, weight: torch.Tensor, _: torch.Tensor | None) -> torch.Tensor:
        ctx.lookup = lookup
        return PendingTensor(lookup.result, lookup.shape, weight.dtype, lookup.device)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return None, None, ctx.lookup.backward(gradient, *ctx.needs_input_grad[1:])


def host_ids(name: str, ids: torch.Tensor, rows: int) -> Ids:
    """Return a flat copy of a table's ids. Raises UsageError if one is invalid."""
    if not isinstance(ids, torch.Tensor) or ids.dtype not in (torch.int32, torch.int64) or ids.is_nested:
        found = ids.dtype if isinstance(ids, torch.Tensor) and not ids.is_nested else type(ids).__name__
        raise UsageError(f"the ids for {name} must be a plain tensor of int64 or int32, not {found}")
    flat: Ids = ids.cpu().numpy().astype(numpy.int64, order="C").reshape(-1)
    if flat.view(numpy.uint64).max(initial=0) >= rows:  # A negative id is larger than any valid one here.
        wrong = flat[(flat < 0) | (flat >= rows)][0]
        raise UsageError(
            f"id {wrong} is out of range for {name}, which has {rows} rows; map the ids to 0 to {rows - 1}, or make "
            "the table larger"
        )
    return flat


def bag_lengths(name: str, ids: torch.Tensor, offsets: torch.Tensor | None, include_last_offset: bool) -> Ids:
    """Return the size of each bag, given the arguments of an EmbeddingBag. Raises UsageError if they are invalid."""
    if ids.dim() == 2 and offsets is None:
        return numpy.full(len(ids), ids.shape[1])
    if ids.dim() != 1 or offsets is None or offsets.dim() != 1:
        raise UsageError(f"{name} takes either 2-D ids without offsets, or 1-D ids with 1-D offsets")
    bounds = offsets.cpu().numpy().astype(numpy.int64)
    if not include_last_offset:
        bounds = numpy.append(bounds, len(ids))
    lengths = bounds[1:] - bounds[:-1]
    if not len(bounds) or bounds[0] != 0 or bounds[-1] != len(ids) or lengths.min(initial=0) < 0:
        end = "end at" if include_last_offset else "not exceed"
        raise UsageError(f"the offsets for {name} must start at 0, never decrease, and {end} the {len(ids)} ids")
    return lengths


def without_padding(ids: Ids, bags: Bags, padding: int | None) -> tuple[Ids, Bags]:
    """Remove the padding id, which counts in neither a bag's sum nor its size."""
    if padding is None or (is_kept := ids != padding).all():
        return ids, bags
    members = numpy.arange(len(bags.lengths)).repeat(bags.lengths)[is_kept]
    weights = bags.weights
    if weights is not None:
        weights = weights.index_select(0, torch.from_numpy(numpy.flatnonzero(is_kept)).to(weights.device))
    return ids[is_kept], Bags(numpy.bincount(members, minlength=len(bags.lengths)), bags.is_mean, weights)
