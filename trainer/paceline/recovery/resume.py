"""What a worker puts into a checkpoint beside the model, and goes on from: random generators, its place in the data,
how many steps it has made, and the script's own states (a scheduler's, say)."""

import copy
import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, Protocol

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from paceline.checkpoint import state_values
from paceline.checkpoint.late_changes import LateChanges
from paceline.checkpoint.loaded_states import LoadedStates
from paceline.checkpoint.random_states import draw_otherwise, random_states, set_random_states
from paceline.checkpoint.script_states import group_settings, has_tensor, placed, set_groups
from paceline.checkpoint.worker_states import ENDED, LEARNER, MOST_STEPS, PLACES, REACHED, ended_places
from paceline.data.datasets import DataSets
from paceline.data.epochs import DataPosition, Pass
from paceline.model.description import trained_parameters
from paceline_core.errors import ModelMismatch, UsageError

CHANGED_AFTER_A_STEP = (LRScheduler, GradScaler, torch.nn.Module, torch.optim.Optimizer)
KEEP_SECONDS = 0.2  # between two places that are kept, at least
KEEP_SECONDS_EACH = 0.002  # for each worker: one server hears all
KEEP_SHARE = 1000  # and so many times as long as it takes to put one together: 0.1 % of the time,
MOST_KEEP_SHARE, KEEP_MOST_SECONDS = 100, 20.0  # up to 1 % where it would be long ago: others repeat what came since
MOST_CHANGED_BYTES = 64 << 20  # of weights that a script changes after a step, as it clips them: of more none are saved
LAST = 0  # in place of a checkpoint's number: what a worker ends with
OTHER_ORDER = (
    "servers save when the optimizer has stepped that was distributed last, and here another steps after it, with the "
    "same batch: a run that goes on leaves that step out; call paceline.distribute() in the order of the steps"
)
SAME_BATCH = (
    "a checkpoint was made between two steps with the same batch: a run that goes on from it leaves the later ones "
    "out; choose spec.checkpoint.everySteps so that it is a multiple of the steps with each batch"
)
STEPS_EARLY = (
    "the script makes a step before it asks paceline.shard() for a batch: that step was made in the run that this one "
    "goes on from, and is made once more"
)
OWN_COUNT = (
    "the script goes on after its step %d: if it counts its steps, let it begin with `paceline.completed_steps()`"
)
SCHEDULE = (
    "the learning rate follows a schedule that paceline.state() was not given: here that begins anew; call "
    "paceline.state(scheduler=scheduler) before the loop"
)
log = logging.getLogger("paceline")


class Stateful(Protocol):
    """What has a state that can be saved, as torch's schedulers, GradScaler and modules have."""

    def state_dict(self) -> Mapping[str, Any]:
        """Its state."""

    def load_state_dict(self, state: Any) -> Any:
        """Take over a state."""


class Trained(Protocol):
    """An optimizer that takes part in the training."""

    number: int  # of its last step

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """It."""

    @property
    def shared(self) -> tuple[int, int]:
        """Reductions of gradients and exchanges of buffers among the workers so far; (0, 0) where servers do that."""

    def given_state(self) -> Mapping[int, Mapping[str, Any]] | None:
        """Of each parameter the state that the script has given the optimizer, and the servers do not have yet."""


class OwnState:
    """One worker's. A state is taken between two steps: when the script asks for the next batch.

    A script that fetches ahead has asked for the next batch before it makes the step with the one before: its state is
    taken at the step's end, and that batch comes once more.

    A script that makes a step without having asked `paceline.shard` for a batch draws the next one itself, unseen. So
    what that changes (random generators, the script's own objects) is taken at the step's end, and what is changed
    after a step (torch's schedulers, a GradScaler, averages) when the next one begins.
    """

    def __init__(self, data_sets: DataSets) -> None:
        self.data_sets = data_sets
        self.learner = 1  # processes that make the same steps, of which this is one
        self.is_exact = True  # whether what goes on from a checkpoint is to make the same weights
        self._saved: list[list[torch.Tensor]] = []  # of each optimizer its parameters, as a checkpoint has them
        self.untrained: Callable[[], Sequence[torch.Tensor | None]] = lambda: ()  # frozen parameters and buffers
        self.holds_untrained = True  # where they change after the step; else the checkpoint has them as they are then
        self._late: LateChanges | None = None  # of these
        self._objects: dict[str, Stateful] = {}
        self._trained: Sequence[Trained] = ()
        self._send: Callable[[int, bytes | str], None] = lambda *_: None
        self._due = 0  # the checkpoint for which a state is to be sent
        self._last = False  # whether the training ends with it
        self.hold: Callable[[int, bool], None] = lambda *_: None  # when the state for one is sent, between two steps
        self._due_by = 0  # the optimizer after whose step it is made
        self._warned = False
        self._batches = 0  # how often the script asked for one
        self.asked, self._asked_at = 0, 0.0  # how often for one with which it makes steps, and when last
        self.last_gradient: Callable[[], float | None] = lambda: None  # when it came, if one did since the last step
        self.last_forward: Callable[[], float | None] = lambda: None  # when the model was called last, but to evaluate
        self._without_gradient: tuple[Pass, float | None] | None = None  # the last iteration, and its last such call
        self._steps_early = False  # before the data was where it was
        self._fetched_ahead = False  # whether the newest batch is for the step after the one in progress
        self._batches_before: dict[int, int] = {}  # the last step of each optimizer
        self._reads = 0  # the data set that gave the last batch
        self._undrawn: dict[str, Any] | None = None  # what drawing a batch changes, as it was at the step's end
        self._at_end: Any = None  # the generators' states at the end of the newest epoch
        self._begins = False  # whether an iteration was about to begin when the state was taken
        self._held: dict[str, Any] | None = None  # to go on from, once the data is where it was
        self._at_next = False  # once the next iteration begins
        self._keep: Callable[[int, int, bytes], None] | None = None
        self._has_kept, self._keep_at, self._keep_seconds = False, 0.0, 0.0
        self._keep_next: Callable[[], None] | None = None  # place, at once; called when it is told
        self._exchanged: int | None = None  # after so many steps workers exchanged values last, in those of an epoch
        self._is_repeatable = True  # whether another process could go on from this one's place
        self._stepped = Counter[int]()  # steps of each optimizer since the script asked for a batch
        self._steps_with_batch = Counter[int]()  # the same, since it asked for one with which it makes steps
        self._most_steps = 0  # of one optimizer, with one batch; 0 before the first is done with
        self._is_asked: Callable[[], None] = lambda: None
        self._restored: Callable[[], None] = lambda: None
        self.steps: Callable[[], int] = lambda: 0  # that this worker has made, where servers know of fewer
        self.went_on = 0  # of these, where this process goes on
        self.shared: list[tuple[int, int]] = []  # of each optimizer, where this process goes on
        self.loaded = LoadedStates()
        self.goes_on = False  # whether this process went on from a state
        self._completed = 0  # steps of the first optimizer, where this process goes on
        self._counts = False  # whether the script has asked for them
        self.reached: list[int] = []  # the steps up to which it repeats, of one that was lost and is in a checkpoint

    def begin(self, trained: Sequence[Trained], send: Callable[[int, bytes | str], None], state: bytes) -> list[int]:
        """The training has begun, and perhaps goes on from a state; gives the steps made with each optimizer.

        `trained` grows with each call of paceline.distribute().
        """
        self._trained, self._send = trained, send
        if not state:
            return []
        self._held, self.goes_on = state_values.decode(state), True
        self.loaded.go_on(self._held.get("loaded"))
        self.shared = [tuple(counts) for counts in self._held.get("shared", ())]
        self.reached = list(self._held.get(REACHED, ()))
        self._most_steps, self.went_on = self._held.get(MOST_STEPS, 0), self._held.get("steps", 0)
        self._at_next = not any(self._held["numbers"])  # of a worker that had only asked for its first batch
        ended = dict(ended_places(self._held.get(ENDED, [])))
        places = {number: DataPosition.of_state(place) for number, place in (ended | self._held["data"]).items()}
        workers = self._held.get("workers", self.data_sets.division.workers)
        if PLACES in self._held:
            told = self._held[PLACES]
            places = {n: place.of_uneven(told[n]) if n in told else place for n, place in places.items()}
        elif workers != self.data_sets.division.workers:
            places = {number: place.of_others(workers) for number, place in places.items()}
        if (asked := places.get(self._held["asker"])) is not None and asked.is_drawn:  # it waits for no epoch of that
            others = (number for number, it in places.items() if it.given is not None and not it.is_drawn)
            self._held["asker"] = next(others, None)
        self.data_sets.go_on(places, self._held["asker"], self._reached)
        self._completed = self.went_on or [*self._held["numbers"], 0][0]
        return list(self._held["numbers"])

    def completed_steps(self) -> int:
        """How many steps the script had made where it goes on."""
        self._counts = True
        return self._completed

    def keep(self, keep: Callable[[int, int, bytes], None], world_size: int) -> None:
        """From now on tell now and then where this worker is: updates made, of how many optimizers, and the state."""
        self._keep, self._keep_seconds = keep, max(KEEP_SECONDS, KEEP_SECONDS_EACH * world_size)

    def exchanges(self) -> None:
        """Workers exchange values in the steps of an epoch.

        A script that does so in some steps and not in others may count them itself, and would do it in others where it
        begins anew: no place is kept then.
        """
        self._exchanged = sum(it.number for it in self._trained)

    def keep_soon(self, then: Callable[[], None] | None = None) -> None:
        """Tell the next place at once, and call `then` there, which may ask for the same place once more."""
        self._keep_at, self._keep_next = -math.inf, then or self._keep_next

    def when_restored(self, restored: Callable[[], None]) -> None:
        """Call this once the data is where it was, before the script's states are set as they were there."""
        self._restored = restored

    def when_asked(self, asked: Callable[[], None]) -> None:
        """Call this whenever the script asks for a batch with which it makes steps, and once it is restored."""
        self._is_asked = asked

    def register(self, objects: Mapping[str, Any]) -> None:
        """Objects whose states belong to a checkpoint. Raises UsageError."""
        for name, it in objects.items():
            if not callable(getattr(it, "state_dict", None)) or not callable(getattr(it, "load_state_dict", None)):
                raise UsageError(
                    f"paceline.state({name}=...): a {type(it).__qualname__} has no state_dict() and load_state_dict()"
                )
            try:
                state_values.encode(it.state_dict())
            except TypeError as error:
                raise UsageError(f"paceline.state({name}=...): its state_dict(){error}") from None
            self._objects[name] = it
        self.settle()

    def modules(self) -> dict[str, torch.nn.Module]:
        """The modules among the registered objects."""
        return {name: it for name, it in self._objects.items() if isinstance(it, torch.nn.Module)}

    def unrepeatable(self, apart: Iterable[object]) -> bool:
        """Whether a registered object follows losses, gradients or weights: after repeated steps it would be another.

        Who holds tensors is taken to do so, `apart` from these objects.
        """
        left_out = {id(it) for it in apart}
        return any(
            isinstance(it, ReduceLROnPlateau) or (id(it) not in left_out and has_tensor(it.state_dict()))
            for it in self._objects.values()
        )

    @property
    def waits_for_data(self) -> bool:
        """Whether the script has not come to where it goes on."""
        return self._held is not None and self._waits_for_data(self._held)

    @property
    def is_short_of_its_place(self) -> bool:
        """Whether a script that ends now has not come to where it was to go on; one that counts its steps may end."""
        return self.waits_for_data and not self._at_next and not self._counts

    def demand_known(self, number: int) -> None:
        """Another optimizer is distributed. Raises ModelMismatch for one that came later in the run before."""
        had = len(self._held["numbers"]) if self._held is not None and self.is_short_of_its_place else number + 1
        if number >= had:
            raise ModelMismatch(f"the checkpoint has {had} optimizers; the script distributes more at its beginning")

    def settle(self) -> None:
        """Take over at once what does not wait for data: all, of a script that does not use paceline.shard."""
        if self._held is not None and not self._at_next and not self._waits_for_data(self._held):
            self._take_over(self._held)

    def asks(self, data_set: int, it: Pass | None) -> None:
        """The script asks an iteration for another batch, or begins one (None).

        When it asks the one with which it makes steps, or has left that by `break`, it has done with the last step:
        the state that was asked for is sent.
        """
        self._batches += torch.is_grad_enabled()  # not to evaluate
        self._without_gradient = None
        self.data_sets.gradient_came(self.last_gradient())
        stepped, self._stepped = self._stepped, Counter()
        if stepped and not self._most_steps:
            self._keep_at = 0.0  # Keep the next possible place: a lost server cannot be restored from the initial one.
        self._most_steps = max(self._most_steps, *stepped.values(), 0)
        restored = it is None and self._at_next
        if restored:
            self._at_next = False
            self._restore()
        trains = bool(it.steps) if it is not None else not self.data_sets.training()
        if trains:
            self.asked, self._asked_at = self.asked + 1, time.perf_counter()
            self._steps_with_batch.clear()
        if trains and self._held is None and not restored:
            self._is_asked()
        self._begins = it is None
        self._reads = data_set if it is not None else self._reads
        if trains:
            asked = self._send_what_was_asked_for()
            self._keep_place(stepped, at_once=asked > 0)
            self._reads = data_set
            self._hold_after(asked)
        self._reads = data_set

    def leaves(self, it: Pass) -> None:
        """An iteration has ended: what a script draws before the next, as an order of its own, it is to draw again."""
        if it.is_exhausted and self.last_gradient() is None:
            it.computes = False  # it was to evaluate, or all its steps were made; or a gradient is still to come
            self._without_gradient = it, self.last_forward()
        if it.steps and self._held is None:
            self._at_end = random_states()
        elif it.steps:
            self.passes_epochs()

    def passes_epochs(self) -> None:
        """The script comes to the end of epochs that were made before."""
        if self._held is not None and self._held.get("at_end"):
            set_random_states(self._held["at_end"])

    def steps_with_batch(self, number: int) -> int:
        """How many steps of this optimizer the script has made with the batch that it holds."""
        return self._steps_with_batch[number] if self.data_sets.training() else 0

    def step_begins(self, number: int) -> None:
        """Of one optimizer: the last moment to send the state after the step before; without data, to take one over."""
        self.loaded.begins()
        if self._due and not self._warned:
            self._warned = number != self._due_by or self.steps_with_batch(number) > 0
            if self._warned:
                log.warning(OTHER_ORDER if number != self._due_by else SAME_BATCH)
        if self.waits_for_data and not self._steps_early:
            self._steps_early = True
            log.warning(STEPS_EARLY)
        elif self._held is not None and not self.waits_for_data:
            self._held = None
        self._hold_after(self._send_what_was_asked_for())
        last = self.last_gradient()
        self._count_late_backward(last)
        self.data_sets.gradient_came(last)
        self._fetched_ahead = last is not None and last < self._asked_at

    def _count_late_backward(self, last_gradient: float | None) -> None:
        """One backward pass for all batches of an iteration, after its end: then the step is made with them."""
        held, self._without_gradient = self._without_gradient, None
        if held is not None and last_gradient is not None:
            it, called = held
            it.computes = called is not None and called == self.last_forward() and called > it.given_at

    def step_ended(self, number: int, checkpoint: int, last: bool = False) -> None:
        """Of one optimizer. The servers have perhaps saved a checkpoint after this step: its number, or 0.

        With `last` the training ends with it.
        """
        self._stepped[number] += 1
        self._steps_with_batch[number] += 1
        if checkpoint:
            self._due, self._due_by, self._last = checkpoint, number, last
            self._saved = self._weights()
            self._late = LateChanges(self.untrained) if self.holds_untrained else None
        if self._fetched_ahead or self._batches == self._batches_before.get(number, 0):
            self._begins = False
            self._undrawn = self._drawing() | {"data": self._places()} if self._due else None
        self._batches_before[number] = self._batches

    def leave(self) -> None:
        """The script has ended: send what it ends with, for a checkpoint that is on its way and for later ones."""
        if self._held is not None and self._waits_for_data(self._held) and not self._at_next:
            log.warning("the script did not come to the place in its data at which the checkpoint was made")
        self._begins = True
        self._send_what_was_asked_for()
        self._send(LAST, self._attempt(self._now))

    def _send_what_was_asked_for(self) -> int:
        """Gives the checkpoint that it was for, or 0."""
        asked, self._due = self._due, 0
        if asked:
            self._send(asked, self._attempt(lambda: self._now(self._changed(), self._changed_untrained())))
        self._undrawn = None
        return asked

    @staticmethod
    def _attempt(state: Callable[[], bytes]) -> bytes | str:
        """A state, or why it cannot be saved: the training goes on, and servers say so."""
        try:
            return state()
        except TypeError as error:
            return str(error)

    def _weights(self) -> list[list[torch.Tensor]]:
        """Copies of the parameters of each optimizer; none where they are too many."""
        held = [trained_parameters(it.optimizer) for it in self._trained] if self.is_exact else []
        nbytes = sum(p.numel() * p.element_size() for each in held for p in each)
        return [[p.detach().clone() for p in each] for each in held] if nbytes <= MOST_CHANGED_BYTES else []

    def _changed(self) -> list[dict[int, torch.Tensor]]:
        """Of each optimizer the parameters that the script has changed since they were saved, by their numbers."""
        saved, self._saved = self._saved, []
        now = [trained_parameters(it.optimizer) for it in self._trained]
        pairs = [enumerate(zip(*both, strict=False)) for both in zip(now, saved, strict=False)]
        return [{n: p.detach().clone() for n, (p, was) in each if not torch.equal(p, was)} for each in pairs]

    def _changed_untrained(self) -> dict[int, torch.Tensor]:
        """The same of frozen parameters and buffers. Many bytes are worker 0's alone: its next step tells them."""
        late, self._late = self._late, None
        if late is None:
            return {}
        is_computed = self.last_gradient() is not None
        found = late.found(is_computed, MOST_CHANGED_BYTES)
        if len(self._trained) > 1 and not is_computed:
            # Servers hold a model's buffers as of its own optimizer's step. A GAN changes them before the last one's.
            found |= _buffers(self.untrained())
        is_small = sum(it.nbytes for it in found.values()) <= MOST_CHANGED_BYTES
        return found if is_small or self.data_sets.rank == 0 else {}

    def _hold_after(self, checkpoint: int) -> None:
        if checkpoint:
            self.hold(checkpoint, self._last)

    def _keep_place(self, stepped: Mapping[int, int], at_once: bool) -> None:
        """Only where a step has just ended, of every optimizer, and before the first that this process makes.

        Between the batches of one step, or of one optimizer's several, the script is where no other can begin.
        """
        began, step = time.monotonic(), sum(it.number for it in self._trained)
        if self._exchanged is not None and step > self._exchanged + len(self._trained):
            self._is_repeatable = False
        if self._batches_before:
            whole = len(stepped) == len(self._trained) and self.last_gradient() is None
            whole = whole and self.data_sets.has_known_pace()
        else:
            whole = not self._has_kept and self.data_sets.is_everywhere()
        if self._keep is None or self._held is not None or not whole:
            return
        if at_once or began >= self._keep_at:
            then, self._keep_next = self._keep_next, None
            spent = time.thread_time()  # not on the clock: others may have had the processors meanwhile
            place = self._attempt(self._now) if self._is_repeatable else b""
            self._keep(step, len(self._trained), b"" if isinstance(place, str) else place)
            self._has_kept = True
            self._keep_at = began + max(self._keep_seconds, next_place(time.thread_time() - spent))
            if then is not None:
                then()
            if self._keep_at < began:
                self._keep_place(stepped, at_once=True)

    def _now(
        self, changed: Sequence[Mapping[int, torch.Tensor]] = (), untrained: Mapping[int, torch.Tensor] | None = None
    ) -> bytes:
        drawing = self._undrawn or self._drawing()
        return state_values.encode(
            {
                "workers": self.data_sets.division.workers,
                "worker": self.data_sets.rank,
                LEARNER: self.learner,
                "numbers": [it.number for it in self._trained],
                MOST_STEPS: self._most_steps,
                "steps": self.steps(),
                "shared": [it.shared for it in self._trained],
                "groups": [group_settings(it.optimizer) for it in self._trained],
                "trains": [[p.requires_grad for p in trained_parameters(it.optimizer)] for it in self._trained],
                "random": drawing["random"],
                "at_end": self._at_end,
                "changed": [dict(each) for each in changed],
                "given": [self._given_state(it) for it in self._trained] if untrained is not None else [],
                "untrained": untrained or {},
                "begins": self._begins,
                "asker": self._reads,
                "data": drawing.get("data") or self._places(),
                ENDED: self.data_sets.ended,
                "loaded": list(self.loaded.told()),
                "states": {name: it.state_dict() for name, it in self._objects.items()} | drawing["states"],
            }
        )

    @staticmethod
    def _given_state(trained: Trained) -> dict[int, dict[str, Any]] | None:
        """That of one optimizer; none where it is large."""
        given = trained.given_state()
        values = [value for state in (given or {}).values() for value in state.values()]
        nbytes = sum(value.nbytes for value in values if isinstance(value, torch.Tensor))
        if given is None or nbytes > MOST_CHANGED_BYTES:
            return None
        return {number: dict(state) for number, state in given.items()}

    def _places(self) -> dict[int, dict[str, Any]]:
        """Where each data set is. A batch that no step was made with comes again."""
        places = self.data_sets.places()
        newest = places.get(self._reads)
        if self._fetched_ahead and newest is not None and newest.given and not newest.ahead:
            places[self._reads] = replace(newest, given=newest.given - 1)
        elif self._begins and newest is not None:
            places[self._reads] = replace(newest, is_kept=False)
        return {number: asdict(place) for number, place in places.items()}

    def _drawing(self) -> dict[str, Any]:
        """What changes when the script draws a batch itself."""
        own = {name: it for name, it in self._objects.items() if not isinstance(it, CHANGED_AFTER_A_STEP)}
        return {
            "random": random_states(),
            "states": {name: copy.deepcopy(it.state_dict()) for name, it in own.items()},
        }

    def _reached(self) -> None:
        """The data is where it was."""
        if self._held is not None and self._held["begins"]:
            self._at_next = True
        else:
            self._restore()
            self._begins = False
            self._keep_place({}, at_once=True)

    @staticmethod
    def _waits_for_data(held: Mapping[str, Any]) -> bool:
        return held["asker"] in held["data"]

    def _restore(self) -> None:
        held, self._held = self._held, None
        if held is None:
            return
        self._restored()
        self._take_over(held)
        self._is_asked()
        for name in held["states"].keys() - self._objects.keys():
            log.warning("the checkpoint has a state of %s, which paceline.state() was not given", name)

    def _lacks_schedule(self, held: Sequence[Sequence[Mapping[str, Any]]]) -> bool:
        """Whether a scheduler of the script's is not where it was, and none of the registered objects may hold it."""
        if any(not isinstance(it, GradScaler | torch.nn.Module) for it in self._objects.values()):
            return False
        now = (group for it in self._trained for group in it.optimizer.param_groups)
        pairs = zip(now, (group for groups in held for group in groups), strict=False)
        return any("initial_lr" in group and group["lr"] != before["lr"] for group, before in pairs)

    def _remind(self, groups: Sequence[Sequence[Mapping[str, Any]]]) -> None:
        """Of what begins anew in the script, though the training goes on."""
        if self._lacks_schedule(groups):
            log.warning(SCHEDULE)
        if self._completed and not self._counts and self.data_sets.rank == 0:
            log.warning(OWN_COUNT, self._completed)

    def _take_over(self, held: Mapping[str, Any]) -> None:
        for name in held["states"].keys() & self._objects.keys():
            own = self._objects[name]
            state = held["states"][name]
            with self.loaded.restoring():
                own.load_state_dict(state if isinstance(own, torch.nn.Module) else placed(state, own.state_dict()))
        self._remind(held["groups"])
        for it, groups in zip(self._trained, held["groups"], strict=False):
            set_groups(it.optimizer, groups)
        for it, trains in zip(self._trained, held.get("trains", ()), strict=False):
            for parameter, trained in zip(trained_parameters(it.optimizer), trains, strict=False):
                parameter.requires_grad_(trained)
        for it, given in zip(self._trained, held.get("given", ()), strict=False):
            if given is not None:
                parameters = trained_parameters(it.optimizer)
                it.optimizer.state = defaultdict(dict, {parameters[n]: state for n, state in given.items()})
        with torch.no_grad():
            for it, changed in zip(self._trained, held.get("changed", ()), strict=False):
                parameters = trained_parameters(it.optimizer)
                for number, value in changed.items():
                    parameters[number].copy_(value)
            for number, tensor in enumerate(self.untrained()):
                value = held.get("untrained", {}).get(number)
                if tensor is not None and value is not None and not torch.equal(tensor, value.to(tensor.device)):
                    tensor.copy_(value)
        set_random_states(held["random"])
        self._at_end = held.get("at_end")
        rank = self.data_sets.rank
        is_own = rank < held.get("workers", self.data_sets.division.workers)  # of before they told whose they are
        if held.get("worker", rank if is_own else None) != rank:
            draw_otherwise(rank)


def _buffers(untrained: Sequence[torch.Tensor | None]) -> dict[int, torch.Tensor]:
    """Return the buffers by their numbers, or none if they are too large for a worker's state."""
    found = {n: it for n, it in enumerate(untrained) if it is not None and not isinstance(it, torch.nn.Parameter)}
    return found if sum(it.nbytes for it in found.values()) <= MOST_CHANGED_BYTES else {}


def next_place(seconds: float) -> float:
    """After how many seconds to put together the next place, when this one took so many (also on a busy machine)."""
    return min(KEEP_SHARE * seconds, max(KEEP_MOST_SECONDS, MOST_KEEP_SHARE * seconds))
