"""Identify the datasets that a script reads, and keep the seed, epochs and position that all workers share for each."""

import logging
import re
import sys
import weakref
import zlib
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

from paceline.base.terminal import script_warnings
from paceline.training.data.epochs import Epochs
from paceline.training.data.loader_state import LoaderStates
from paceline.training.data.policy import DataPolicy
from paceline.training.data.position import DataPosition, Iteration, Run, add_discarded
from paceline.training.data.random_state import CommonRandom
from paceline.training.data.remainder import Division, Remainder
from paceline.training.data.sampling import length_of, mix
from paceline_core.errors import UsageError

# After the training is over, this many empty iterations cause a warning, and this many end the script.
WARN_AFTER = 1_000
EXIT_AFTER = 100_000
COMPARED_DATASETS = 16  # A script that creates a dataset in each round is warned about the first ones only.
LENGTH = r" of \d+"  # In the description of a dataset.
STREAM_DIFFERS = (
    "the stream %s starts with different batches on worker-%d and worker-%d, so sharding it may lose samples. If each "
    "worker reads only its own share, call paceline.shard(loader, presharded=True). If all read the same samples in "
    "the same order, and only their random augmentation differs, pass presharded=False. Otherwise shuffle with a "
    "fixed seed"
)
SAMPLES_DIFFER = (
    "worker-%d and worker-%d seem to hold different samples in %s, so sharding it skips some and repeats others, and "
    "one worker may train on another's validation data. Create, shuffle and split the data with a fixed seed, and "
    "sort file lists. If each worker holds only its own share, call paceline.shard(loader, presharded=True)"
)
SHARDED_EARLY = (
    "with tensor parallelism, several workers read the same batches, and the model's mesh says which; call "
    "paceline.distribute() before paceline.shard()"
)
log = logging.getLogger("paceline")


class CommonStore(Protocol):
    """The key-value store that all workers share."""

    @property
    def rank(self) -> int:
        """Return this worker's rank."""

    @property
    def world_size(self) -> int:
        """Return the number of workers."""

    def first(self, name: str, value: str, waits_for: str) -> str:
        """Return the first value that worker 0 stored under this name."""

    def differs_from(self, name: str, text: str) -> int | None:
        """Return a worker that stored another text under this name, or None."""

    def gather(self, what: str, value: str) -> list[str]:
        """Return every worker's value."""


class DataSize(NamedTuple):
    """The number of samples in a dataset and in one worker's batch, as far as they are known."""

    samples: int | None = None
    batch: int | None = None

    @classmethod
    def of(cls, loader: Any) -> "DataSize":
        """Return the size of a loader's data."""
        if not isinstance(loader, DataLoader):
            return cls()
        sampler = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)  # Accelerate wraps it.
        batch = loader.batch_size or getattr(sampler, "batch_size", None)
        return cls(length_of(loader.dataset), batch if isinstance(batch, int) else None)


class DataSet:
    """The state that Paceline tracks for one dataset.

    Its number and description (`about`) are the same on all workers.
    """

    def __init__(
        self,
        number: int,
        about: str,
        generator: torch.Generator | None,
        epochs: Epochs,
        store: CommonStore,
        division: Callable[[], Division],
        loader_states: LoaderStates,
        replicas: Division | None = None,
        is_resumed: Callable[[], bool] = bool,
    ) -> None:
        self._is_resumed = is_resumed
        self.epochs = epochs
        self.loader_states = loader_states
        self._division = division
        self.rank = store.rank
        # The data-parallel rank and their number. They are the worker's own, except with tensor parallelism.
        self.index = store.rank if replicas is None else replicas.index
        self.world_size = store.world_size if replicas is None else replicas.workers
        self.number = number
        self.size = DataSize()  # That of its newest loader.
        self._about = about
        self._store = store
        self._holder: Callable[[], object] = lambda: None  # A weak reference to its newest sharded loader.
        # That loader's id, and the next epoch when it was created.
        self._loader = 0
        self._attached_epoch = 0
        self._started_before = 0  # The iterations that had started in that epoch by then.
        self._own_seed = generator.initial_seed() if generator else torch.initial_seed()
        self._seed: int | None = None
        self._first_value = ""  # Worker 0's seed and description.
        self._compared = -1
        self._warn_once = script_warnings.WarnOnce()
        self._has_compared_samples = False
        self._idle_iterations = 0  # Iterations since the training ended.
        if self.rank == 0:
            self._first()  # Publish now, so that other workers need not wait until this one reads the data.

    def attach_loader(self, holder: object, loader: object) -> None:
        """Record the sharded loader that the script now holds for this dataset."""
        self._holder = weakref.ref(holder)
        self._loader = id(loader)
        self.size = DataSize.of(loader)
        self._attached_epoch = self.epochs.next_epoch()
        self._started_before = self.epochs.started(self._attached_epoch)

    def is_apart_from(self, loader: object | None) -> bool:
        """Return True if `loader` is a second loader of this dataset that needs its own shuffle order.

        That is so if the script will train with both. After the first epoch, a loader that has already been read does
        not count, because worker 0 alone may have peeked at a batch with it.
        """
        if loader is None or self._holder() is None or self._loader == id(loader):
            return False
        has_looked = self._attached_epoch > 0 and self.epochs.started(self._attached_epoch) > self._started_before
        return self._attached_epoch == self.epochs.next_epoch() and not has_looked

    def count_idle_iteration(self) -> None:
        """Count an iteration that starts after the training is over. Raises SystemExit if the script never stops."""
        self._idle_iterations += 1
        if self._idle_iterations == WARN_AFTER:
            log.warning("the training has made all its updates; end the script's loop when paceline.finished() is True")
        if self._idle_iterations == EXIT_AFTER:
            raise SystemExit(0)

    @property
    def division(self) -> Division:
        """Return how the data is sharded from the next iteration on."""
        return self._division()

    def seed(self) -> int:
        """Return worker 0's seed. Raises PeerLost, or UsageError if worker 0 shards another dataset here."""
        if self._seed is None:
            seed, _, about = self._first().partition(" ")
            # While seeking, the script may have drawn another dataset for an epoch that is skipped.
            if about != self._about and not self.epochs.is_seeking() and not self._was_resized(about):
                raise UsageError(
                    f"worker-{self.rank} passed {self._about} to paceline.shard(), but worker-0 passed {about}; pass "
                    "the same unsharded datasets in the same order on every worker (give random_split a generator "
                    "with a fixed seed)"
                )
            self._seed = int(seed)
        return self._seed

    def _was_resized(self, saved_about: str) -> bool:
        """Return True if the dataset's length differs from the checkpoint's, and all workers have the same dataset."""
        if not self._is_resumed() or re.findall(LENGTH, saved_about) == re.findall(LENGTH, self._about):
            return False
        return self._store.differs_from(f"data/{self.number}/resized", self._about) is None

    def _first(self) -> str:
        if not self._first_value:
            own = f"{self._own_seed} {self._about}"
            self._first_value = self._store.first(f"data/{self.number}", own, "paceline.shard()")
        return self._first_value

    def random(self, epoch: int, owners: Iterable[object]) -> CommonRandom:
        """Return the random state that all workers share in this epoch."""
        return CommonRandom(mix(self.seed(), self.number, epoch), owners)

    def differs_from(self, epoch: int, text: str) -> int | None:
        """Return a worker that has another `text` for the start of this epoch's data, or None.

        Each epoch is compared only once.
        """
        if self._compared == epoch:
            return None
        self._compared = epoch
        return self._store.differs_from(f"data/{self.number}/{epoch}", text)

    def check_order(self, epoch: int, text: str, has_lengths: bool = False) -> None:
        """Raise UsageError if the start of this epoch's sample order, given as `text`, differs between workers."""
        other = self.differs_from(epoch, text)
        if other is not None:
            lengths = "pass the same lengths and batch size on every worker; also, " if has_lengths else ""
            raise UsageError(
                f"worker-{self.rank} and worker-{other} draw different orders of {self._about} in epoch {epoch}; "
                f"{lengths}a sampler must use the global generator of torch, NumPy or Python, or one in its own "
                "attributes, and depend on nothing else that differs between workers"
            )

    def check_stream(self, epoch: int, text: str) -> None:
        """Warn once if a stream's first batch differs between workers. Augmentation alone may be the reason."""
        other = self.differs_from(epoch, text)
        if other not in (None, self.rank):  # A replacement is compared with its predecessor.
            self._warn_once(STREAM_DIFFERS, self._about, self.rank, other)

    def check_samples(self, fingerprint: Callable[[], str]) -> None:
        """Warn if another process holds other samples in this map-style dataset. Only the first call compares."""
        is_due = not self._has_compared_samples and self.number < COMPARED_DATASETS and self.world_size > 1
        self._has_compared_samples = True
        if not is_due or self.epochs.is_seeking():
            return
        # A script may replace its samples between epochs, and a resumed worker starts in a later one.
        name = f"data/{self.number}/samples/{self.epochs.next_epoch()}/{zlib.crc32(self._about.encode())}"
        if (other := self._store.differs_from(name, fingerprint())) not in (None, self.rank):
            script_warnings.warn(SAMPLES_DIFFER, self.rank, other, self._about)

    def any_worker_has_data(self, has_data: bool) -> bool:
        """Wait for all workers, and return True if any of them has another batch left."""
        return "1" in self._store.gather("shard", str(int(has_data)))


class DataSets:
    """The datasets of a training, numbered in the order of their first use. They are referenced weakly."""

    def __init__(
        self,
        store: CommonStore,
        on_position_reached: Callable[[], None] = lambda: None,
        policy: DataPolicy | None = None,
    ) -> None:
        self._store = store
        self.policy = policy or DataPolicy()
        self.has_epoch_loop = False  # The script's loop starts at the restored epoch, as with paceline.epochs().
        self._loader_states: dict[int, LoaderStates] = {}
        self._saved_loader_states: dict[int, Sequence[Mapping[str, Any]]] = {}  # Until their datasets exist.
        self._stateful_loaders = weakref.WeakValueDictionary[int, Any]()  # By id.
        self._steps = 0
        self._count = 0
        self.rank = store.rank
        self.replicas = Division(store.rank, store.world_size)  # Of the data-parallel ranks.
        self.division = self.replicas  # Among those that are not lost.
        self._epochs: dict[int, Epochs] = {}
        self._live = weakref.WeakValueDictionary[int, DataSet]()
        self._gone: list[int] = []  # Those that were garbage-collected since the last one was created.
        self.ended: list[Run] = []  # The final positions of discarded datasets.
        self._known: dict[int, tuple[weakref.ref[Any], dict[str, list[DataSet]]]] = {}
        self._read: list[int] = []  # Dataset numbers, the most recently read first.
        self._described: dict[str, list[DataSet]] = {}  # Those that cannot be referenced weakly, such as lists.
        self._goals: dict[int, DataPosition] = {}  # The positions to seek to, by dataset number.
        self._leading: int | None = None
        self._is_resumed = False
        self._reached = on_position_reached
        register_optimizer_step_post_hook(self._stepped)

    def get(
        self, source: object, about: str, generator: torch.Generator | None, loader: object | None = None
    ) -> DataSet:
        """Return the `DataSet` that tracks the progress through `source`, and create it on first use.

        `about` describes how the source is read, and each description has a separate `DataSet`. A second shuffling
        `loader` that the script trains with at the same time, for example to draw pairs of samples, gets a separate one
        too.
        """
        known = self._of(source).setdefault(about, [])
        found = next((data_set for data_set in known if not data_set.is_apart_from(loader)), None)
        if found is None:
            self._drop_discarded()
            epochs = Epochs(
                lambda: self._steps, self._epochs.values, partial(self._has_reached, self._count), self._abandon_others
            )
            states = self._loader_states[self._count] = LoaderStates(self.policy.saves_checkpoints)
            found = DataSet(
                self._count,
                about,
                generator,
                epochs,
                self._store,
                lambda: self.division,
                states,
                self.replicas,
                lambda: self._is_resumed,
            )
            known.append(found)
            self._live[self._count] = found
            self._epochs[self._count] = found.epochs
            self._send(self._count)
            self._count += 1
        return found

    @property
    def is_empty(self) -> bool:
        """Return True if the script has sharded no dataset."""
        return not self._count

    def _drop_discarded(self) -> None:
        """Free the state of the datasets that the script has discarded, and keep only their positions.

        The dataset that was read last keeps its full state. Freeing is needed because a script may create a new dataset
        in every round.
        """
        gone = self._gone
        self._gone = []
        newest = self._read_last(self.positions())
        for number in sorted(gone):
            if number == newest:
                self._gone.append(number)
                continue
            position = self._epochs.pop(number).position()
            del self._loader_states[number]
            if position is not None:
                add_discarded(self.ended, number, position.to_stored())
            if number in self._read:
                self._read.remove(number)

    def positions(self) -> dict[int, DataPosition]:
        """Return the position of each live dataset that was trained on."""
        found = {number: epochs.position() for number, epochs in self._epochs.items()}
        return {number: position for number, position in found.items() if position is not None}

    def sizes(self) -> dict[int, DataSize]:
        """Return the size of each live dataset that was trained on."""
        return {number: each.size for number, each in [*self._live.items()] if each.epochs.has_trained}

    def loader_states(self, positions: Mapping[int, DataPosition]) -> dict[int, list[dict[str, Any]]]:
        """Return the states from which stateful loaders can reach these positions."""
        found = {number: self._loader_states[number].stored(position) for number, position in positions.items()}
        return {number: states for number, states in found.items() if states}

    def restore_loader_states(self, states: Mapping[int, Sequence[Mapping[str, Any]]]) -> None:
        """Store states from `loader_states`, which the loaders receive at the next call of `seek`."""
        self._saved_loader_states = dict(states)

    def add_stateful_loader(self, loader: object) -> None:
        """Record a loader whose state is saved with its position."""
        with suppress(TypeError):  # It cannot be referenced weakly.
            self._stateful_loaders[id(loader)] = loader

    def saves_state_of(self, value: object) -> bool:
        """Return True if an object is a sharded loader whose state is saved with its position."""
        return id(value) in self._stateful_loaders

    def position_label(self) -> tuple[str, bool]:
        """Return a label for the script's position that changes with each batch, and whether it is within an epoch.

        A replacement must compute the same label. So it names only the dataset that was read last, because those read
        alongside it are not started in skipped epochs.
        """
        positions = self.positions()
        number = self._read_last(positions)
        if number is None:
            return "", False
        position = positions[number]
        outer = [f"{o.epoch}:{o.given}" for o in self._epochs[number].open()[1:]]
        within = "" if position.given is None else f"{position.given}:{position.base}"
        return "/".join([f"{number}:{position.epoch}:{within}", *outer]), bool(position.given or outer)

    def record_request(self, number: int) -> None:
        """Record a batch request to this dataset."""
        if self._read[:1] != [number]:
            self._read = [number, *(other for other in self._read if other != number)]

    def has_stable_label(self) -> bool:
        """Return True if a replacement would compute the same `position_label`.

        It would not after a step without a dataset, or after a step that follows the end of its iteration, as in a
        prefetching script.
        """
        number = self._read_last(self.positions())
        return self._steps == 0 if number is None else not self._epochs[number].steps_late()

    def _read_last(self, positions: Container[int]) -> int | None:
        return next((number for number in self._read if number in positions), None)

    def training(self) -> bool:
        """Return True if the script is in an iteration over a dataset and has trained on that iteration's batches."""
        return any(epochs.training() for epochs in self._epochs.values())

    def prefetches(self) -> bool:
        """Return True if the script prefetches batches."""
        return any(epochs.ahead for epochs in self._epochs.values())

    def knows_prefetch_depth(self) -> bool:
        """Return True if it is known which batches have not been trained on yet."""
        return all(epochs.knows_prefetch_depth for epochs in self._epochs.values())

    def record_gradient(self, at: float | None) -> None:
        """Record the time of the newest gradient, which is None if there was none since the last step."""
        if at is not None:
            for epochs in self._epochs.values():
                epochs.record_gradient(at)

    def open(self) -> Iteration | None:
        """Return the open iteration, or None unless there is exactly one."""
        found = [iteration for epochs in self._epochs.values() for iteration in epochs.open()]
        return found[0] if len(found) == 1 else None

    def move_to(self, epoch: int, given: int, rest: Remainder) -> bool:
        """Move the open iteration to another worker's position. Return False if it is in another epoch."""
        iteration = self.open()
        if iteration is None or iteration.epoch != epoch:
            return False
        rest = replace(rest, uneven=iteration.rest.uneven)  # All workers have this from the checkpoint.
        # Only a new object restarts the loader.
        iteration.given = given
        iteration.rest = iteration.rest if iteration.rest == rest else rest
        return True

    def divide(self, division: Division, counted: Mapping[int, int]) -> None:
        """Reshard the rest of the epoch from the next batch on.

        `counted` says, by the former index of each lost worker, how many of its batches were trained on.
        """
        iteration = self.open()
        if iteration is not None and iteration.size is not None:
            missed = {index: (iteration.given - count) * iteration.size for index, count in counted.items()}
            iteration.rest = iteration.rest.after(iteration.given * iteration.size, self.division.workers, missed)
            iteration.given = 0
        self.division = division

    def has_reached_positions(self) -> bool:
        """Return True if every dataset has reached its saved position, including the second one in a `zip`."""
        return not self._goals

    def seek(self, positions: Mapping[int, DataPosition], leading: int | None) -> None:
        """Fast-forward the datasets to these positions, and call `on_position_reached` when the `leading` one is there.

        Others, such as the second one in a `zip`, may arrive later.
        """
        self._goals = dict(positions)
        self._leading = leading
        self._is_resumed = True
        for number in self._epochs:
            self._send(number)

    def _send(self, number: int) -> None:
        """Give a dataset its saved position and loader state, if it has any."""
        if number in self._saved_loader_states:
            self._loader_states[number].restore(self._saved_loader_states.pop(number))
        if number in self._goals and self._goals[number].is_drawn:
            self._epochs[number].draw_after(self._goals.pop(number).epoch)
        elif number in self._goals:
            self._epochs[number].seek(self._goals[number])

    def _has_reached(self, number: int) -> None:
        position = self._goals.pop(number)
        if position.given is not None or position.is_kept:
            self._skip_completed_epochs_of_others()
        if number == self._leading:
            self._reached()

    def _skip_completed_epochs_of_others(self) -> None:
        """Skip the completed epochs of datasets that are read alongside, as in `zip`, which never start those epochs.

        One that had reached its end, as within itertools.cycle, restarts.
        """
        for number, position in [*self._goals.items()]:
            if number in self._epochs:
                self._epochs[number].skip_completed(restarts=position.given is None and not position.is_kept)

    def declare_epoch_loop(self) -> None:
        """Record that the script loops with paceline.steps(), which skips completed epochs."""
        self.has_epoch_loop = True

    def share_batches(self, replicas: Division) -> None:
        """Shard by the data-parallel rank in `replicas` instead of the worker's rank.

        Raises UsageError if a dataset has already been sharded differently.
        """
        if replicas != self.replicas and not self.is_empty:
            raise UsageError(SHARDED_EARLY)
        self.replicas = replicas
        self.division = replicas

    def set_division(self, division: Division) -> None:
        """Set the workers that share the data, without resharding an open iteration."""
        self.division = division

    def first_epoch(self, data_set: DataSet, count: int) -> int:
        """Return the epoch at which a loop of `count` epochs starts, and skip the other datasets' completed epochs too.

        A checkpoint between two epochs has completed the epoch in every dataset.
        """
        self.has_epoch_loop = True
        is_over = all(position.given is None for position in self._goals.values())
        for number, position in [*self._goals.items()]:
            if number in self._epochs:
                ends = position.given is None and (is_over or number != data_set.number)
                self._epochs[number].skip_completed(restarts=ends)
        skipped = data_set.epochs.take_skipped(count)
        if skipped < count:  # The other datasets are read in this loop too.
            for epochs in self._epochs.values():
                epochs.take_skipped(sys.maxsize)
        return skipped

    def _abandon_others(self) -> None:
        for number in self._goals.keys() & self._epochs.keys():
            self._epochs[number].abandon()

    def _of(self, source: object) -> dict[str, list[DataSet]]:
        key = id(source)
        if key not in self._known:
            try:
                self._known[key] = weakref.ref(source, lambda _: self._forget(key)), {}
            except TypeError:
                return self._described
        return self._known[key][1]

    def _forget(self, key: int) -> None:
        _, known = self._known.pop(key)
        self._gone += [data_set.number for each in known.values() for data_set in each]

    def _stepped(self, *_: Any) -> None:
        self._steps += 1
