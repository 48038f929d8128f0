"""Read a loader so that it can resume through its own state_dict() and load_state_dict(), if it has them."""

import copy
import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from paceline.training.data import hugging_face
from paceline.training.data.loader_processes import surviving_sigterm
from paceline.training.data.position import DataPosition
from paceline.training.data.random_state import CommonRandom, kept
from paceline.training.data.remainder import Division
from paceline.training.data.sampling import length_of
from paceline.training.model import state_values

KEPT_EPOCHS = 3  # A position needs the end of its epoch or of the one before, and a peek may have ended the next.
log = logging.getLogger("paceline")
_END = object()


@dataclass(frozen=True, kw_only=True)
class SavedLoaderState:
    """A loader's state after it had yielded `read` batches of an epoch. The field names are in checkpoints."""

    epoch: int
    read: int
    has_ended: bool  # The iteration was over, because it was exhausted or because the script left it.
    is_exhausted: bool
    share: tuple[int, int] | None  # The worker's index and the number of workers, if the loader has only their share.
    state_dict: Any
    random: list[Any] | None  # See CommonRandom.


def is_stateful(loader: object) -> bool:
    """Return True if an object has state_dict() and load_state_dict()."""
    if getattr(loader, "use_stateful_dataloader", None) is False:  # Accelerate's loaders always have the methods.
        return False
    return all(callable(getattr(loader, method, None)) for method in ("state_dict", "load_state_dict"))


class LoaderReading:
    """One iteration over a loader. It uses the shared random state `common`, or the script's state if that is None."""

    def __init__(self, loader: Any, epoch: int, common: CommonRandom | None, share: tuple[int, int] | None) -> None:
        self.loader = loader
        self.epoch = epoch
        self.share = share
        self.read = 0
        self.is_exhausted = False
        self.is_interrupted = False  # Another iteration has started since, and the loader's state is now that one's.
        self._common = common
        self._source: Iterator[Any] = iter(())
        self._has_fetched = False
        self._may_be_at_end = False  # The loader got the state of an exhausted iteration.

    def start(self, saved: SavedLoaderState | None) -> None:
        """Start the iteration: at the beginning, at a state within its epoch, or after a state of an earlier one."""
        with self._drawing(), surviving_sigterm(self.loader):
            if saved is not None and saved.has_ended:
                self._load_ended(saved)
                self._may_be_at_end = saved.is_exhausted
            elif saved is not None:
                self.loader.load_state_dict(copy.deepcopy(saved.state_dict))
                self.read = saved.read
            self._source = iter(self.loader)
        if saved is not None and not saved.has_ended and self._common is not None and saved.random is not None:
            self._common.load_state(saved.random)

    def __iter__(self) -> Iterator[Any]:
        while True:
            # If __iter__ is a generator, its processes start only with the first batch.
            with self._drawing(), nullcontext() if self._has_fetched else surviving_sigterm(self.loader):
                batch = next(self._source, _END)
                if batch is _END and self._may_be_at_end and not self._has_fetched:
                    self._source = iter(self.loader)  # It has only finished the saved iteration.
                    batch = next(self._source, _END)
            self._has_fetched = True
            if batch is _END:
                self.is_exhausted = True
                return
            self.read += 1
            yield batch

    def state(self, has_ended: bool) -> SavedLoaderState:
        """Copy the loader's state. Raises TypeError if it is not plain data."""
        with self._drawing():
            state_dict = self.loader.state_dict()
        state_values.check(state_dict)
        return SavedLoaderState(
            epoch=self.epoch,
            read=self.read,
            has_ended=has_ended,
            is_exhausted=self.is_exhausted,
            share=self.share,
            state_dict=copy.deepcopy(state_dict),
            random=None if self._common is None or has_ended else self._common.state(),
        )

    def _load_ended(self, saved: SavedLoaderState) -> None:
        """Load the state that an earlier epoch ended with, and leave the random state of this epoch untouched.

        Loaders such as torchdata's apply a state only at their next use, and would continue the iteration that it was
        taken in. That use must not be the new epoch.
        """
        put_back = kept() if self._common is None else self._common.kept()
        self.loader.load_state_dict(copy.deepcopy(saved.state_dict))
        if saved.is_exhausted:
            self.loader.state_dict()
        elif isinstance(self.loader, DataLoader) and not isinstance(self.loader.dataset, IterableDataset):
            next(iter(self.loader), None)  # A sampler may apply its state only when it is read.
        else:
            iter(self.loader)
        put_back()

    def _drawing(self) -> AbstractContextManager[None]:
        return nullcontext() if self._common is None else self._common.drawing()


class LoaderStates:
    """The states of one dataset's loader: those that a snapshot stores, and those that a resumed run starts from.

    A snapshot holds the current state and the one at the start of the epoch. The second one is for a position before
    the current state, as in a script that prefetches; the batches up to the position are then read again.
    """

    def __init__(self, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        self.last_length = 0  # The batches that the loader had yielded when its last iteration ended.
        self._saved: list[SavedLoaderState] = []  # From the snapshot, until one is loaded.
        self._ended: dict[int, SavedLoaderState] = {}  # By epoch.
        self._open: list[LoaderReading] = []

    def restore(self, stored: Sequence[Mapping[str, Any]]) -> None:
        """Resume from the result of `stored`."""
        self._saved = [SavedLoaderState(**each) for each in stored]

    def stored(self, position: DataPosition) -> list[dict[str, Any]]:
        """Return the loader states from which `position` can be reached, the nearest first."""
        if self._saved:
            states: list[SavedLoaderState | None] = [*self._saved]
        elif position.given is None:
            states = [self._ended.get(position.epoch)]
        else:
            current = [each for each in self._open if each.epoch == position.epoch and _is_midway(each)]
            states = [*(self._capture(each, has_ended=False) for each in current), self._ended.get(position.epoch - 1)]
        return [vars(state) for state in states if state is not None]

    def read(
        self,
        loader: Any,
        epoch: int,
        skip: int,
        common: CommonRandom | None = None,
        share: Division | None = None,
        on_first_batch: Callable[[Any], None] = lambda _: None,
    ) -> Generator[Any]:
        """Start reading an epoch, skip `skip` batches, and return a generator of the rest, which must be closed.

        `share` is set if the loader has only this worker's data. `on_first_batch` gets the epoch's first batch, unless
        the loader resumes after it.
        """
        reading = LoaderReading(loader, epoch, common, None if share is None else (share.index, share.workers))
        batches = self._read(reading, skip, on_first_batch)
        next(batches)
        return batches

    def _read(self, reading: LoaderReading, skip: int, on_first_batch: Callable[[Any], None]) -> Generator[Any]:
        """Yield None once the batches are skipped, and then the rest."""
        for other in self._open:
            other.is_interrupted = other.is_interrupted or other.loader is reading.loader
        is_tracked = is_stateful(reading.loader)
        saved = self._take_saved(reading, skip) if is_tracked else None
        if saved is not None and saved.has_ended and hugging_face.dataset_of(reading.loader) is not None:
            saved = None  # Such a dataset keeps nothing between epochs, and would stay at its end.
        if saved is not None:
            reading.loader = hugging_face.for_one_iteration(reading.loader)
        reading.start(saved)
        source = iter(reading)
        if not reading.read:
            source = _calling_with_first(source, on_first_batch)
        self._open += [reading] * is_tracked
        try:
            for _ in islice(source, skip - reading.read):
                pass
            yield None
            yield from source
        except Exception:
            is_tracked = False  # A loader that has failed has no state to rely on.
            raise
        finally:
            self.last_length = reading.read
            self._open = [each for each in self._open if each is not reading]
            if is_tracked and (state := self._capture(reading, has_ended=True)) is not None:
                self._ended[reading.epoch] = state
                self._ended = {epoch: self._ended[epoch] for epoch in sorted(self._ended)[-KEPT_EPOCHS:]}

    def _take_saved(self, reading: LoaderReading, skip: int) -> SavedLoaderState | None:
        """Return the latest saved state from which batch `skip` of this epoch can be reached, or None.

        The saved states are discarded once one is used or the position has passed them.
        """

        def is_usable(state: SavedLoaderState) -> bool:
            is_before = (
                state.epoch < reading.epoch if state.has_ended else state.epoch == reading.epoch and state.read <= skip
            )
            return is_before and state.share == reading.share

        found = next(filter(is_usable, self._saved), None)
        if found is not None or skip or any(state.epoch < reading.epoch for state in self._saved):
            self._ended = {state.epoch: state for state in self._saved if state.has_ended}
            self._saved = []
        return found

    def _capture(self, reading: LoaderReading, has_ended: bool) -> SavedLoaderState | None:
        if not self.is_enabled:
            return None
        try:
            return reading.state(has_ended)
        except Exception as error:  # The loader is the script's own, and resuming works without its state.
            self.is_enabled = False
            name = type(reading.loader).__qualname__
            log.warning("a resume will read the epoch's batches again, because of %s.state_dict(): %s", name, error)
            return None


def _is_midway(reading: LoaderReading) -> bool:
    """Return True if the loader is partway through this iteration.

    After the last batch, its state may already belong to the next epoch.
    """
    if reading.is_interrupted or reading.is_exhausted or not reading.read:
        return False
    length = length_of(reading.loader)
    return length is None or reading.read < length


def _calling_with_first(source: Iterator[Any], call: Callable[[Any], None]) -> Iterator[Any]:
    for batch in islice(source, 1):
        call(batch)
        yield batch
    yield from source
