"""Track the position of a loader that Accelerate has sharded."""

from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any

from accelerate.data_loader import SeedableRandomSampler, get_sampler, skip_first_batches
from torch.utils.data import IterableDataset

from paceline.integrations import environment
from paceline.integrations.accelerate_base import order_by_epoch
from paceline.training.data.datasets import DataSets
from paceline.training.data.loader_kinds import nothing
from paceline.training.data.remainder import WHOLE, Remainder
from paceline.training.data.sampling import mix
from paceline.training.data.sharded_loader import CONSTRUCTOR_OPTION, RunningTraining, ShardedLoader
from paceline_core.errors import UsageError


class PreparedBatches:
    """The BatchSource of a prepared loader. `has_seed` is True if the script has set `data_seed`.

    `original` is the loader before it was prepared, and `splits` is True if the workers split each of its batches.
    """

    is_rereadable = True

    def __init__(self, loader: Any, original: Any, data_sets: DataSets, has_seed: bool, splits: bool) -> None:
        self._original = original
        # A batch of unknown size counts as one item.
        self._batch_size: int = getattr(original.batch_sampler, "batch_size", None) or 1
        launch = environment.training().launch
        self._items_of_all = self._batch_size * (1 if splits else launch.world_size)
        items, left_over = divmod(self._items_of_all, launch.world_size)
        # Accelerate cannot take over a lost worker's share, which workers.minReplicas would ask of a source with items.
        self.items = items if not left_over and launch.spec.knobs.minimum is None else None
        self._loader = loader
        self._has_seed = has_seed
        self.data_set = data_sets.get(loader, "a prepared loader", loader.generator, loader)
        self.skipped = 0  # The batches that the script skips in the next iteration.

    def __len__(self) -> int:
        return len(self._loader) - self.skipped

    def batches(
        self, epoch: int, before: int = 0, on_start: Callable[[], None] = nothing, rest: Remainder = WHOLE
    ) -> Generator[Any]:
        """Yield an epoch's batches after the first `before`. Those of a map-style dataset are skipped unread."""
        loader = self._loader
        seed = self.data_set.seed()
        sampler = None if isinstance(loader.dataset, IterableDataset) else get_sampler(loader)
        if isinstance(sampler, SeedableRandomSampler) and not self._has_seed:
            sampler.initial_seed = seed
        order_by_epoch(loader, mix(seed, self.data_set.number), epoch)
        loader.set_epoch(epoch)
        skipped = self._batches_before(rest) + before + self.skipped
        if skipped:
            loader = skip_first_batches(loader, skipped - 1)
            loader.set_epoch(epoch)  # In older versions of Accelerate, the new loader starts at epoch 0.
        source = iter(loader)
        if skipped:
            next(source, None)  # Starting draws random numbers and prefetches, which must precede `on_start`.
        on_start()
        try:
            yield from source
        finally:
            self.skipped = 0

    def _batches_before(self, rest: Remainder) -> int:
        """Return how many of this worker's batches were used before the number of workers changed, rounded down."""
        used = _used_prefix(rest)
        with suppress(TypeError):  # A stream has no length.
            if used and used >= len(self._original) * self._batch_size:
                return len(self._loader)
        return used // self._items_of_all


def _used_prefix(rest: Remainder) -> int:
    """Return the number of items at the start of an epoch's order that have all been used."""
    if rest.uneven is None:
        return rest.first
    slowest = min((given for given in rest.uneven.given if given is not None), default=0)
    return _used_prefix(rest.uneven.rest) + slowest * len(rest.uneven.given) + rest.base


class PreparedLoader(ShardedLoader):
    """A prepared loader that resumes at its saved position. It has the attributes of Accelerate's own."""

    def __init__(self, loader: Any, source: PreparedBatches, training: RunningTraining) -> None:
        super().__init__(loader, source, training)
        self._prepared = source

    def __getattr__(self, name: str) -> Any:
        if name == CONSTRUCTOR_OPTION:
            raise UsageError(
                "a new DataLoader that is built from a prepared one would lose its device and its position; call the "
                "method accelerator.skip_first_batches() instead of the function of that name"
            )
        return super().__getattr__(name)

    def skip_once(self, batches: int) -> "PreparedLoader":
        """Start the next iteration after this many batches, and return this loader."""
        self._prepared.skipped = batches
        return self
