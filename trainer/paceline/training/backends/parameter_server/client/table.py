"""One embedding table as the script sees it, once its rows are on the servers."""

from collections.abc import Callable, Iterator
from typing import Any, Protocol

import numpy
import torch

from paceline.base._torch.device import Readbacks
from paceline.base._torch.tensors import versions
from paceline.base.terminal import script_warnings
from paceline.training._torch.remote_tensors import RemoteWeight, refuse_dense_gradient, sparse_parts
from paceline.training.backends.parameter_server.client import lookups
from paceline.training.backends.parameter_server.client.lookups import Bags, Lookup
from paceline.training.backends.parameter_server.row_codec import Rows
from paceline.training.model import embeddings
from paceline.training.model.embeddings import Embedding
from paceline.training.model.table_layout import Ids
from paceline_core.errors import UsageError

COPYING_INDICES = (list, torch.Tensor, numpy.ndarray)  # With any other index, torch returns a view.
REPLACED = (
    "{name} is on the parameter servers, where it must stay the same parameter with the same shape and dtype; replace, "
    "resize or convert it before paceline.distribute(), or do so with a copy"
)
NEVER_WRITTEN = (
    "{name} was created on the meta device, so only its optimizer changes it; create it without device='meta', or "
    "leave it out of the state dict and load with strict=False"
)
USED_WHOLE = (
    "{name} is on the parameter servers, so only lookups can have a gradient; call the embedding or index its weight "
    "with ids, read it under torch.no_grad(), or remove sparse=True"
)
NEVER_WHOLE = (
    "{name} was created on the meta device, so no worker holds all of it; read some rows with weight[ids], or the "
    "whole table from the run's weights.safetensors. To average or save it in the script, create it without "
    "device='meta', or else leave it out"
)
NO_AUTOGRAD = (
    "{name} is on the parameter servers, where gradient hooks and torch.autograd.grad do not reach it; read or change "
    "its .grad after backward(), or register the hook on the result of the lookup"
)
NOT_SAVED = (
    "%s was created on the meta device, so the script's own copies and files lack its rows; they are in the run's "
    "weights.safetensors and checkpoints. Loading such a copy fails: to keep the best weights or an average, create "
    "the table without device='meta'"
)
# The first changes rows in the forward pass, and torch refuses the second.
OPTIONS = (
    "max_norm",
    "scale_grad_by_freq",
)


class TableOwner(Protocol):
    """The interface through which a `Table` batches its lookups with the other tables of its optimizer."""

    readbacks: Readbacks

    def defer(self, lookup: Lookup, count: int) -> None:
        """Add a lookup of `count` ids to the next pull."""

    def fetch(self) -> None:
        """Complete all deferred lookups."""

    def piece_rows(self, table: int) -> int:
        """Return how many rows go into each chunk when a whole table is transferred."""


class Table:
    """An embedding table on the servers. Creating it replaces the module's weight with a `RemoteWeight`.

    Gradients accumulate on the host until the script clears them, as they would in `weight.grad`.

    Once the script uses the whole table, the worker holds all rows until the next step. Reads, writes and lookups then
    use those, and the step sends the rows that have changed.
    """

    def __init__(
        self,
        name: str,
        module: Embedding,
        device: torch.device,
        number: int,
        owner: TableOwner,
        on_gradient: Callable[[torch.Tensor], None],
    ) -> None:
        self.name = name
        self._module = module
        self._number = number
        self._owner = owner
        self._on_gradient = on_gradient
        self.weight: torch.Tensor = module.weight
        self.rows, self._width = self.weight.shape
        self.seeded = embeddings.seeded(module) if self.weight.is_meta else None
        self.has_values = self.seeded is None
        self._dtype = self.weight.dtype  # On the servers.
        self._device = device if self.seeded else self.weight.device
        swapped = RemoteWeight(self, self.weight, self._device, is_parameter=True)
        embeddings.replace_weight(name, self.weight, swapped)
        refuse_dense_gradient(self.weight, USED_WHOLE.format(name=name))
        self.initial = None if self.seeded else swapped.detach().cpu()  # Until the worker has joined.
        self._gradient: torch.Tensor | None = None  # What the script has seen or assigned.
        self._new_gradients: list[tuple[Ids, Callable[[], torch.Tensor]]] = []
        self._held: torch.Tensor | None = None
        self._is_written = False
        self._views: list[tuple[torch.Tensor, list[int]]] = []  # Of the held rows, each with its first version.
        # The last pulled rows that the script may take for a view, with their first version and their index.
        self._slice: tuple[torch.Tensor, list[int], Any] | None = None
        self._warn_once = script_warnings.WarnOnce()

    def start_reading(self, ids: torch.Tensor) -> Callable[[], Ids]:
        """Start copying the ids to the host, and return a function that waits for the flat copy and returns it."""
        return lookups.start_reading_ids(self.name, ids, self.rows, self._owner.readbacks)

    def embedding(self, ids: torch.Tensor, weight: torch.Tensor, **options: Any) -> torch.Tensor:
        """Look up rows of the table, in place of `torch.nn.functional.embedding`."""
        check_options(self.name, options)
        read_ids = self.start_reading(ids)
        return self._look_up(read_ids, ids, weight, shape=(*ids.shape, self._width), padding=self._padding(options))

    def embedding_bag(self, ids: torch.Tensor, weight: torch.Tensor, **options: Any) -> torch.Tensor:
        """Look up and pool rows of the table, in place of `torch.nn.functional.embedding_bag`."""
        check_options(self.name, options)
        read_ids = self.start_reading(ids)
        count, read_lengths = lookups.start_reading_lengths(
            self.name, ids, options["offsets"], options["include_last_offset"], self._owner.readbacks
        )
        weights = options["per_sample_weights"]
        is_mean = options["mode"] == "mean"
        if weights is not None and (is_mean or weights.shape != ids.shape or weights.dtype != weight.dtype):
            raise UsageError(
                f"per_sample_weights for {self.name} need mode='sum', the ids' shape and the table's dtype"
            )
        bags = Bags(read_lengths, is_mean, None if weights is None else weights.reshape(-1))
        return self._look_up(
            read_ids, ids, weight, shape=(count, self._width), padding=self._padding(options), bags=bags
        )

    def select(self, weight: torch.Tensor, index: Any) -> torch.Tensor:
        """Return `weight[index]`.

        If the index starts with ids, a number or a slice, pull only the rows that it needs.
        """
        self._write_slice_back()
        if self._held is not None and not (weight.requires_grad and torch.is_grad_enabled()):
            return self._held[index]
        first, *rest = index if isinstance(index, tuple) and index else (index,)
        if isinstance(first, slice):
            ids = torch.from_numpy(numpy.arange(*first.indices(self.rows)))
        elif isinstance(first, torch.Tensor):
            ids = first if first.device == self._device else first.cpu()
        elif isinstance(first, int | numpy.integer | list | numpy.ndarray):
            ids = torch.from_numpy(numpy.array(first))
        else:
            ids = None
        if ids is None or ids.dtype is torch.bool or not all(isinstance(each, slice) for each in rest):
            return torch.Tensor.__getitem__(weight, index)
        values = self.embedding(torch.where(ids < 0, ids + self.rows, ids), weight)[(..., *rest)]
        if not isinstance(first, COPYING_INDICES):
            self._slice = values, versions([values]), index
        return values

    def whole(self, writes: bool = False) -> torch.Tensor:
        """Return the tensor that holds all rows until the next step. Raises UsageError for a meta table."""
        if self.seeded:
            raise UsageError((NEVER_WRITTEN if writes else NEVER_WHOLE).format(name=self.name))
        self._write_slice_back()
        if self._held is None:
            self._held = self._pull_whole()
            self.watch(self._held)
        self._is_written = self._is_written or writes
        return self._held

    def assign(self, values: torch.Tensor) -> None:
        """Replace the locally held rows with `values`, which may be on another device."""
        self._held = values
        self._device = values.device
        self._is_written = True

    def saved(self) -> torch.Tensor:
        """Return a copy of the whole table. A table on the meta device gives a meta tensor, with a warning."""
        if not self.seeded:
            self._write_slice_back()
            return self._pull_whole() if self._held is None else self._held.clone()
        self._warn_once(NOT_SAVED, self.name)
        return torch.empty(self.weight.shape, dtype=self.weight.dtype, device="meta")

    def watch(self, view: torch.Tensor) -> None:
        """Track writes through a view of the locally held rows."""
        self._views.append((view, versions([view])))

    def changed_ids(self) -> Ids:
        """Return the ids of the rows that the script has changed.

        The result is empty if the table was converted to another dtype, as for an export.
        """
        self._write_slice_back()
        is_written = self._is_written or any(versions([view]) != first for view, first in self._views)
        if self._held is None or not is_written or self._held.dtype != self._dtype or self._held.is_meta:
            return numpy.empty(0, numpy.int64)
        differs = [(self._held[rows] != values).any(1).cpu() for rows, values in self._pull_pieces()]
        return numpy.flatnonzero(torch.cat(differs).numpy())

    def release(self) -> None:
        """Drop the held rows, because the servers have newer ones."""
        self._held = None
        self._is_written = False
        self._views = []
        self._slice = None

    def refuse_autograd(self) -> None:
        """Raise the UsageError that says that autograd cannot be used with this table's weight."""
        raise UsageError(NO_AUTOGRAD.format(name=self.name))

    def refuse_replacement(self) -> None:
        """Raise the UsageError that says that this table's weight must not be replaced."""
        raise UsageError(REPLACED.format(name=self.name))

    def check_not_replaced(self) -> None:
        """Raise UsageError if the script has replaced or converted the weight."""
        if self._module.weight is not self.weight or (self._held is not None and self._held.dtype != self._dtype):
            self.refuse_replacement()

    @property
    def gradient(self) -> torch.Tensor | None:
        """Return the gradient as a sparse tensor, which the script may change in place."""
        if self._new_gradients:
            parts = self.gradient_rows()
            ids = torch.from_numpy(numpy.concatenate([rows.ids for rows in parts])[None])
            values = parts[0].values if len(parts) == 1 else torch.cat([rows.values for rows in parts])
            shape = (self.rows, self._width)
            self._gradient = torch.sparse_coo_tensor(ids, values, shape, device="cpu", check_invariants=False)
            self._new_gradients = []
        return self._gradient

    @gradient.setter
    def gradient(self, value: torch.Tensor | None) -> None:
        if value is not None and not (value.is_sparse and value.sparse_dim() == 1 and value.shape == self.weight.shape):
            raise UsageError(f"the gradient of {self.name} must stay a sparse tensor of its rows")
        self._gradient = None if value is None else value.to("cpu", self.weight.dtype)
        self._new_gradients = []

    def gradient_rows(self) -> list[Rows]:
        """Return the gradient as a list of `Rows`, in which ids may repeat.

        The list is empty if there is no gradient.
        """
        parts = [Rows(ids, read()) for ids, read in self._new_gradients]
        if self._gradient is None:
            return parts
        ids, values = sparse_parts(self._gradient.cpu())  # Module.to() moves a gradient in place.
        return [Rows(ids.numpy(), values), *parts]

    def _padding(self, options: dict[str, Any]) -> int | None:
        padding = options.get("padding_idx")
        return None if padding is None else int(padding % self.rows)

    def _look_up(
        self, read_ids: Callable[[], Ids], ids: torch.Tensor, weight: torch.Tensor, **details: Any
    ) -> torch.Tensor:
        device = self._device if ids.is_cpu else ids.device
        lookup = Lookup(self._number, read_ids, device, self._owner.fetch, self._add_gradient, **details)
        self._write_slice_back()
        if self._held is None:
            self._owner.defer(lookup, ids.numel())
        else:
            lookup.complete(self._held[torch.from_numpy(lookup.ids)].to(device), numpy.arange(len(lookup.ids)))
        return lookup.tensor(weight)

    def _write_slice_back(self) -> None:
        if self._slice is not None:
            values, first, index = self._slice
            if versions([values]) != first:
                self._slice = None
                self.whole(writes=True)[index] = values.detach()

    @torch.inference_mode(mode=False)  # The rows may outlast an evaluation.
    def _pull_whole(self) -> torch.Tensor:
        whole = torch.empty(self.rows, self._width, dtype=self._dtype, device=self._device)
        for rows, values in self._pull_pieces():
            whole[rows] = values
        return whole

    def _pull_pieces(self) -> Iterator[tuple[slice, torch.Tensor]]:
        count = self._owner.piece_rows(self._number)
        for start in range(0, self.rows, count):
            ids = numpy.arange(start, min(self.rows, start + count))
            shape = (len(ids), self._width)
            lookup = Lookup(self._number, ids.copy, self._device, self._owner.fetch, self._add_gradient, shape=shape)
            self._owner.defer(lookup, len(ids))
            yield slice(start, start + count), lookup.result()

    def _add_gradient(self, ids: Ids, values: torch.Tensor) -> None:
        self._new_gradients.append((ids, self._owner.readbacks.start(values)))
        self._on_gradient(values)


def check_options(name: str, options: dict[str, Any]) -> None:
    """Raise UsageError for an embedding's option that a table on the servers cannot have."""
    found = [f"{option}={options[option]}" for option in OPTIONS if options.get(option)]
    found += ["mode='max'"] if options.get("mode") == "max" else []
    if found:
        raise UsageError(f"{name} has {found[0]}, which a table on the servers cannot have; remove it or sparse=True")
