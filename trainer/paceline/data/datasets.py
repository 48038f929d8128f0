"""The data sets that a training reads: what of each is the same on all workers, and lasts as long as the training."""

import logging
import sys
import weakref
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Protocol

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.data.epochs import Epochs
from paceline.data.position import DataPosition, Pass, Run, add_ended
from paceline.data.random_state import CommonRandom
from paceline.data.remainder import Division, Remainder
from paceline.data.sampling import mix
from paceline_core.errors import UsageError

SAID_AFTER, ENDED_AFTER = 1_000, 100_000  # iterations without a batch, after the end of the training
log = logging.getLogger("paceline")


class CommonStore(Protocol):
    """What all workers hold in common."""

    @property
    def rank(self) -> int:
        """This worker's number."""

    @property
    def world_size(self) -> int:
        """How many workers there are."""

    def first(self, name: str, value: str, waits_for: str) -> str:
        """What worker 0 said first under this name."""

    def differs_from(self, name: str, text: str) -> int | None:
        """A worker that said something else under this name."""


class DataSet:
    """One data set: `about` describes it, and is the same on all workers, as its number is."""

    def __init__(
        self, number: int, about: str, generator: torch.Generator | None, epochs: Epochs, store: CommonStore,
        division: Callable[[], Division],
    ) -> None:  # fmt: skip
        self.epochs, self._division = epochs, division
        self.rank, self.world_size = store.rank, store.world_size
        self.number, self._about, self._store = number, about, store
        self._holder: Callable[[], object] = lambda: None  # of the newest loader
        self._loader, self._held_since = 0, 0  # that one's identity, and the epoch that was to come then,
        self._begun_before = 0  # of which so many iterations had begun
        self._own_seed = generator.initial_seed() if generator else torch.initial_seed()
        self._seed: int | None = None
        self._told = ""  # by worker 0
        self._compared = -1
        self._begun_after_end = 0  # iterations
        if self.rank == 0:
            self._first()  # at once, so that no other worker has to wait until this one reads the data

    def is_held_by(self, holder: object, loader: object) -> None:
        """The script holds this part of a loader."""
        self._holder, self._loader, self._held_since = weakref.ref(holder), id(loader), self.epochs.next_epoch()
        self._begun_before = self.epochs.begun(self._held_since)

    def is_apart_from(self, loader: object | None) -> bool:
        """Whether the script is still to train with another loader of it: then each has an order of its own.

        After the first epoch one that was read already is not taken for that: worker 0 alone may look with it.
        """
        if loader is None or self._holder() is None or self._loader == id(loader):
            return False
        has_looked = self._held_since > 0 and self.epochs.begun(self._held_since) > self._begun_before
        return self._held_since == self.epochs.next_epoch() and not has_looked

    def is_read_in_vain(self) -> None:
        """The script begins to read it, and the training needs no more batches. Raises SystemExit if it never stops."""
        self._begun_after_end += 1
        if self._begun_after_end == SAID_AFTER:
            log.warning("the training has made its updates: let the script's loop end when paceline.finished() is true")
        if self._begun_after_end == ENDED_AFTER:
            raise SystemExit(0)

    @property
    def division(self) -> Division:
        """How it is divided, from the next iteration on."""
        return self._division()

    def seed(self) -> int:
        """Worker 0's seed. Raises PeerLost, and UsageError when worker 0 reads another data set here."""
        if self._seed is None:
            seed, _, about = self._first().partition(" ")
            if (
                about != self._about and not self.epochs.is_to_go_on()
            ):  # else the script has drawn otherwise what passes
                raise UsageError(
                    f"worker-{self.rank} gave paceline.shard() {self._about} where worker-0 gave it {about}: give it "
                    "the same data sets, undivided and in the same order, on every worker (a random_split with a "
                    "generator that is seeded alike)"
                )
            self._seed = int(seed)
        return self._seed

    def _first(self) -> str:
        if not self._told:
            own = f"{self._own_seed} {self._about}"
            self._told = self._store.first(f"data/{self.number}", own, "paceline.shard()")
        return self._told

    def random(self, epoch: int, owners: Iterable[object]) -> CommonRandom:
        """Generators with which every worker draws alike in this epoch."""
        return CommonRandom(mix(self.seed(), self.number, epoch), owners)

    def differs_from(self, epoch: int, text: str) -> int | None:
        """The worker whose data begins otherwise in this epoch; asked once for each epoch."""
        if self._compared == epoch:
            return None
        self._compared = epoch
        return self._store.differs_from(f"data/{self.number}/{epoch}", text)

    def check_order(self, epoch: int, text: str) -> None:
        """Compare the beginning of the order. Raises UsageError when it is not the same on all workers."""
        other = self.differs_from(epoch, text)
        if other is not None:
            raise UsageError(
                f"worker-{self.rank} draws another order than worker-{other} of {self._about}, in epoch {epoch}: a "
                "sampler must draw from torch's, numpy's or Python's global generator or from one in an attribute of "
                "its own, and depend on nothing else that differs between workers"
            )

    def check_stream(self, epoch: int, text: str) -> None:
        """Compare the first batch of a stream, and warn: it may be the same samples, changed at random."""
        other = self.differs_from(epoch, text)
        if other is not None:
            log.warning(
                "%s begins with another batch on worker-%d than on worker-%d: paceline.shard() gives each worker every "
                "%d-th batch of a stream that must be the same everywhere; do not shard one that is divided already",
                self._about, self.rank, other, self.division.workers,
            )  # fmt: skip


class DataSets:
    """The data sets of a training, in the order of their first use; none is kept alive."""

    def __init__(self, store: CommonStore, on_position_reached: Callable[[], None] = lambda: None) -> None:
        self._store, self._steps, self._count = store, 0, 0
        self.rank, self.division = store.rank, Division(store.rank, store.world_size)
        self._epochs: dict[int, Epochs] = {}
        self._gone: list[int] = []  # since the last one was made
        self.ended: list[Run] = []  # of those that are gone, where they are
        self._known: dict[int, tuple[weakref.ref[Any], dict[str, list[DataSet]]]] = {}
        self._read: list[int] = []  # their numbers, the one that was asked last first
        self._described: dict[str, list[DataSet]] = {}  # those that cannot be referred to weakly, as a list
        self._goals: dict[int, DataPosition] = {}  # where to go on, by the number of the data set
        self._asker: int | None = None
        self._reached = on_position_reached
        register_optimizer_step_post_hook(self._stepped)

    def get(self, held: object, about: str, generator: torch.Generator | None, loader: object | None = None) -> DataSet:
        """The data set that is in `held`, read in the way that `about` describes.

        Another one for each `loader` that the script has at the same time and that draws an order, as to pair samples.
        """
        known = self._of(held).setdefault(about, [])
        found = next((data_set for data_set in known if not data_set.is_apart_from(loader)), None)
        if found is None:
            self._let_go()
            epochs = Epochs(
                lambda: self._steps, self._epochs.values, partial(self._has_reached, self._count), self._abandon_others
            )
            found = DataSet(self._count, about, generator, epochs, self._store, lambda: self.division)
            known.append(found)
            self._epochs[self._count] = found.epochs
            self._send(self._count)
            self._count += 1
        return found

    def _let_go(self) -> None:
        """Of those that are gone keep the places alone, for a script may make one in each round; not of the newest."""
        gone, self._gone = self._gone, []
        newest = self._read_last(self.places())
        for number in sorted(gone):
            if number == newest:
                self._gone.append(number)
                continue
            place = self._epochs.pop(number).place()
            if place is not None:
                add_ended(self.ended, number, asdict(place))
            if number in self._read:
                self._read.remove(number)

    def places(self) -> dict[int, DataPosition]:
        """Where each data set is that steps were made with, of those that are there."""
        found = {number: epochs.place() for number, epochs in self._epochs.items()}
        return {number: place for number, place in found.items() if place is not None}

    def place(self) -> tuple[str, bool]:
        """Where the script is, as a text that is another after each batch, and whether it is in the steps of an epoch.

        The same in each process that comes there, also in one that is in a lost worker's place. So it names the data
        set alone that was read last: what is read beside it is not begun in epochs that pass at once.
        """
        places = self.places()
        number = self._read_last(places)
        if number is None:
            return "", False
        it, outer = places[number], [f"{o.epoch}:{o.given}" for o in self._epochs[number].open()[1:]]
        within = "" if it.given is None else f"{it.given}:{it.base}"
        return "/".join([f"{number}:{it.epoch}:{within}", *outer]), bool(it.given or outer)

    def asked(self, number: int) -> None:
        """The script asks this data set for a batch."""
        if self._read[:1] != [number]:
            self._read = [number, *(other for other in self._read if other != number)]

    def has_clear_place(self) -> bool:
        """Whether another process would call the place so too.

        Not where a step was made after the iteration with its batch had ended, as by a script that fetches ahead, or
        without a data set.
        """
        number = self._read_last(self.places())
        return self._steps == 0 if number is None else not self._epochs[number].steps_late()

    def _read_last(self, places: Container[int]) -> int | None:
        return next((number for number in self._read if number in places), None)

    def training(self) -> bool:
        """Whether one of them is in an iteration with which steps were made."""
        return any(epochs.training() for epochs in self._epochs.values())

    def fetches_ahead(self) -> bool:
        """Whether the script asks for batches before it computes with those that it has."""
        return any(epochs.ahead for epochs in self._epochs.values())

    def has_known_pace(self) -> bool:
        """Whether it is known which batches no step was made with."""
        return all(epochs.has_known_pace for epochs in self._epochs.values())

    def gradient_came(self, at: float | None) -> None:
        """The newest gradient came at this time; None: none since the last step."""
        if at is not None:
            for epochs in self._epochs.values():
                epochs.gradient_came(at)

    def open(self) -> Pass | None:
        """The iteration that is open; None where there is none, or several."""
        found = [it for epochs in self._epochs.values() for it in epochs.open()]
        return found[0] if len(found) == 1 else None

    def go_to(self, epoch: int, given: int, rest: Remainder) -> bool:
        """The open iteration is where another worker's is; False when it is of another epoch."""
        it = self.open()
        if it is None or it.epoch != epoch:
            return False
        rest = replace(rest, uneven=it.rest.uneven)  # which all have from the checkpoint
        it.given, it.rest = given, it.rest if it.rest == rest else rest  # else the batches of another place come
        return True

    def divide(self, division: Division, counted: Mapping[int, int]) -> None:
        """From the next batch on divide between other workers what is left.

        `counted`: of those that are lost, by their place until now, how many batches of the open iteration were
        trained with.
        """
        it = self.open()
        if it is not None and it.size is not None:
            missed = {place: (it.given - count) * it.size for place, count in counted.items()}
            it.rest, it.given = it.rest.after(it.given * it.size, self.division.workers, missed), 0
        self.division = division

    def is_everywhere(self) -> bool:
        """Whether no data set has still to come to where it is to go on, as the second of two in a `zip`."""
        return not self._goals

    def seek(self, positions: Mapping[int, DataPosition], leading: int | None) -> None:
        """Fast-forward the datasets to these positions, and call `on_position_reached` when the `leading` one is there.

        Others, such as the second one in a `zip`, may arrive later.
        """
        self._goals = dict(positions)
        self._asker = leading
        for number in self._epochs:
            self._send(number)

    def _send(self, number: int) -> None:
        """Tell a data set where to go on, if it is to."""
        if number in self._goals and self._goals[number].is_drawn:
            self._epochs[number].draw_after(self._goals.pop(number).epoch)
        elif number in self._goals:
            self._epochs[number].seek(self._goals[number])

    def _has_reached(self, number: int) -> None:
        place = self._goals.pop(number)
        if place.given is not None or place.is_kept:
            self._pass_finished_epochs_of_others()
        if number == self._asker:
            self._reached()

    def _pass_finished_epochs_of_others(self) -> None:
        """What is read together with a data set, as in `zip`, is not begun in the epochs that pass at once.

        One that had come to its end there, as within itertools.cycle, begins anew.
        """
        for number, place in [*self._goals.items()]:
            if number in self._epochs:
                self._epochs[number].pass_finished(begins_anew=place.given is None and not place.is_kept)

    def first_epoch(self, data_set: DataSet, count: int) -> int:
        """Where a loop of so many epochs over a data set begins; all others are at once where they go on, too.

        A checkpoint that was made between two epochs has finished all.
        """
        is_over = all(place.given is None for place in self._goals.values())
        for number, place in [*self._goals.items()]:
            if number in self._epochs:
                ends = place.given is None and (is_over or number != data_set.number)
                self._epochs[number].pass_finished(begins_anew=ends)
        told = data_set.epochs.tell_passed(count)
        if told < count:  # the others are read in this loop too
            for epochs in self._epochs.values():
                epochs.tell_passed(sys.maxsize)
        return told

    def _abandon_others(self) -> None:
        for number in self._goals.keys() & self._epochs.keys():
            self._epochs[number].abandon()

    def _of(self, held: object) -> dict[str, list[DataSet]]:
        key = id(held)
        if key not in self._known:
            try:
                self._known[key] = weakref.ref(held, lambda _: self._forget(key)), {}
            except TypeError:
                return self._described
        return self._known[key][1]

    def _forget(self, key: int) -> None:
        _, known = self._known.pop(key)
        self._gone += [data_set.number for each in known.values() for data_set in each]

    def _stepped(self, *_: Any) -> None:
        self._steps += 1
