"""One call of an embedding whose table is on the servers: its result from the pulled rows, and its gradient."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch
from torch.autograd.function import once_differentiable
from torch.nn import functional

from paceline.base._torch.device import Readbacks, upload
from paceline.training._torch.remote_tensors import PendingTensor
from paceline.training.model.table_layout import Ids, grouped
from paceline_core.errors import UsageError


class Bags(NamedTuple):
    """The division of a lookup's ids into consecutive bags, each of which is summed or averaged."""

    read_lengths: Callable[[], Ids]
    is_mean: bool
    weights: torch.Tensor | None  # One for each id.


class Indices(NamedTuple):
    """A lookup's indices on the host. Bags leave out the padding id, which counts in neither their sum nor size."""

    ids: Ids
    lengths: Ids | None = None  # Of the bags.
    kept: Ids | None = None  # The positions of `ids` among the script's ids, if some were left out.


class Lookup:
    """A lookup in table number `table`. `fetch` must make the rows arrive, by calling `complete`.

    `read_ids` returns the flat ids, and may wait for a device. `add_gradient` receives ids and their gradients during
    the backward pass.
    """

    def __init__(
        self,
        table: int,
        read_ids: Callable[[], Ids],
        device: torch.device,
        fetch: Callable[[], None],
        add_gradient: Callable[[Ids, torch.Tensor], None],
        *,
        shape: tuple[int, ...],
        padding: int | None = None,
        bags: Bags | None = None,
    ) -> None:
        self.table = table
        self._read_ids = read_ids
        self._indices: Indices | None = None
        self.device = device
        self.shape = shape  # Of the result.
        self._fetch = fetch
        self._add_gradient = add_gradient
        self._padding = padding
        self._bags = bags
        self._is_mean = bags is not None and bags.is_mean
        self._weights = None if bags is None or bags.weights is None else bags.weights.detach().clone()
        self._result: torch.Tensor | None = None
        self._rows: tuple[torch.Tensor, torch.Tensor] | None = None  # For the gradient of the samples' weights.
        self.is_trained = False

    @property
    def ids(self) -> Ids:
        """Return the ids whose rows are needed."""
        return self.indices().ids

    def indices(self) -> Indices:
        """Return the indices. The first call may wait for a device. Raises UsageError if they are invalid."""
        if self._indices is None:
            ids = self._read_ids()
            bags = self._bags
            self._indices = _without_padding(ids, bags.read_lengths(), self._padding) if bags else Indices(ids)
        return self._indices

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
        _, lengths, kept = self.indices()
        if lengths is None:
            self._result = torch.embedding(rows, index.view(self.shape[:-1]))
            return
        offsets = self._tensor(lengths.cumsum() - lengths)
        mode = "mean" if self._is_mean else "sum"
        weights = self._weights_at(kept)
        self._result = functional.embedding_bag(index, rows, offsets, mode=mode, per_sample_weights=weights)
        if self._weights is not None:
            self._rows = rows, index

    def backward(self, gradient: torch.Tensor, for_table: bool, for_weights: bool) -> torch.Tensor | None:
        """Pass on the gradient of the rows, and return that of the samples' weights."""
        ids, lengths, kept = self.indices()
        gradient = gradient.reshape(-1, self.shape[-1])
        sources = None  # The row of `gradient` for each id, unless they correspond one to one.
        if lengths is not None:
            sources = numpy.arange(len(lengths)).repeat(lengths)
            if self._is_mean:
                gradient = gradient / self._tensor(numpy.maximum(lengths, 1)[:, None])
        elif self._padding is not None:
            sources = numpy.flatnonzero(ids != self._padding)
            ids = ids[sources]
        if for_table:
            self._add_gradient(*self._row_gradients(ids, gradient, sources, self._weights_at(kept)))
        if not for_weights or self._weights is None:
            return None
        self.result()
        assert self._rows is not None, "a lookup with weights keeps its rows"
        of_weights = (self._select(gradient, sources) * torch.embedding(*self._rows)).sum(1)
        if kept is None:
            return of_weights
        return of_weights.new_zeros(len(self._weights)).index_add_(0, self._tensor(kept), of_weights)

    def _row_gradients(
        self, ids: Ids, gradient: torch.Tensor, sources: Ids | None, weights: torch.Tensor | None
    ) -> tuple[Ids, torch.Tensor]:
        """Return ids and their gradients. A device sums those of equal ids, so that it sends each row once."""
        if gradient.is_cpu or not len(ids):  # One sum over all lookups of the step rounds as a single process does.
            gradient = self._select(gradient, sources)
            return ids, gradient if weights is None else gradient * weights[:, None]
        unique, order, starts = grouped(ids)
        return unique, functional.embedding_bag(
            self._tensor(order if sources is None else sources[order]),
            gradient.contiguous(),
            self._tensor(starts),
            mode="sum",
            per_sample_weights=None if weights is None else self._select(weights, order),
        )

    def _weights_at(self, positions: Ids | None) -> torch.Tensor | None:
        return None if self._weights is None else self._select(self._weights, positions)

    def _select(self, values: torch.Tensor, positions: Ids | None) -> torch.Tensor:
        return values if positions is None else values.index_select(0, self._tensor(positions))

    def _tensor(self, values: Ids) -> torch.Tensor:
        return upload(torch.from_numpy(values), self.device)


class _Differentiable(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, lookup: Lookup, weight: torch.Tensor, _: torch.Tensor | None) -> torch.Tensor:
        ctx.lookup = lookup
        return PendingTensor(lookup.result, lookup.shape, weight.dtype, lookup.device)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return None, None, ctx.lookup.backward(gradient, *ctx.needs_input_grad[1:])


def start_reading_ids(name: str, ids: torch.Tensor, rows: int, readbacks: Readbacks) -> Callable[[], Ids]:
    """Return a function that returns a flat copy of a lookup's ids.

    This call or that function raises UsageError for invalid ids.
    """
    if not isinstance(ids, torch.Tensor) or ids.dtype not in (torch.int32, torch.int64) or ids.is_nested:
        found = ids.dtype if isinstance(ids, torch.Tensor) and not ids.is_nested else type(ids).__name__
        raise UsageError(f"the ids for {name} must be a plain tensor of int64 or int32, not {found}")
    return _start_reading(ids, partial(_checked_ids, name, rows), readbacks)


def start_reading_lengths(
    name: str, ids: torch.Tensor, offsets: torch.Tensor | None, include_last_offset: bool, readbacks: Readbacks
) -> tuple[int, Callable[[], Ids]]:
    """Return an EmbeddingBag's number of bags, and a function that returns their sizes.

    This call or that function raises UsageError for invalid offsets.
    """
    if ids.dim() == 2 and offsets is None:
        return len(ids), partial(numpy.full, len(ids), ids.shape[1])
    if ids.dim() != 1 or offsets is None or offsets.dim() != 1:
        raise UsageError(f"{name} takes either 2-D ids without offsets, or 1-D ids with 1-D offsets")
    read = _start_reading(offsets, partial(_lengths, name, len(ids), include_last_offset), readbacks)
    return max(0, len(offsets) - include_last_offset), read


def _start_reading(tensor: torch.Tensor, convert: Callable[[Ids], Ids], readbacks: Readbacks) -> Callable[[], Ids]:
    """Convert a flat copy of a tensor: at once on the CPU, so that an error names the script's line, or else later."""

    def converted(host: torch.Tensor) -> Ids:
        return convert(host.numpy().astype(numpy.int64, order="C").reshape(-1))

    if tensor.is_cpu:
        values = converted(tensor)
        return lambda: values
    read = readbacks.start(tensor)
    return lambda: converted(read())


def _checked_ids(name: str, rows: int, flat: Ids) -> Ids:
    if flat.view(numpy.uint64).max(initial=0) >= rows:  # A negative id is larger than any valid one here.
        wrong = flat[(flat < 0) | (flat >= rows)][0]
        raise UsageError(
            f"id {wrong} is out of range for {name}, which has {rows} rows; map the ids to 0 to {rows - 1}, or make "
            "the table larger"
        )
    return flat


def _lengths(name: str, count: int, include_last_offset: bool, bounds: Ids) -> Ids:
    if not include_last_offset:
        bounds = numpy.append(bounds, count)
    lengths = bounds[1:] - bounds[:-1]
    if not len(bounds) or bounds[0] != 0 or bounds[-1] != count or lengths.min(initial=0) < 0:
        end = "end at" if include_last_offset else "not exceed"
        raise UsageError(f"the offsets for {name} must start at 0, never decrease, and {end} the {count} ids")
    return lengths


def _without_padding(ids: Ids, lengths: Ids, padding: int | None) -> Indices:
    if padding is None or len(kept := numpy.flatnonzero(ids != padding)) == len(ids):
        return Indices(ids, lengths)
    members = numpy.arange(len(lengths)).repeat(lengths)[kept]
    return Indices(ids[kept], numpy.bincount(members, minlength=len(lengths)), kept)
