"""The state that a script holds besides its model: registered objects, optimizer settings and its loop position."""

import copy
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import DataLoader

from paceline.training._torch.remote_tensors import is_remote
from paceline.training.checkpoint.random_states import random_states, set_random_states
from paceline.training.data.loop_inference import LoopTracker
from paceline.training.data.sharded_loader import ShardedLoader
from paceline.training.data.step_loop import StepCounts
from paceline.training.model import state_values
from paceline.training.recovery import framework_progress, plain_state
from paceline.training.recovery.framework_progress import FrameworkProgress
from paceline.training.recovery.loaded_states import LoadedStates
from paceline.training.recovery.loop_history import LoopHistory
from paceline.training.recovery.plain_state import GeneratorState
from paceline.training.recovery.run_record import RunFacts
from paceline.training.recovery.update_spacing import UpdateSpacings
from paceline_core.errors import UsageError
from paceline_core.spec import TrainingSpec

UPDATED_AFTER_A_STEP = (LRScheduler, GradScaler, torch.nn.Module, torch.optim.Optimizer)
# These follow only the count of steps and draws, apart from the exceptions in `own_objects` and `replay_obstacle`.
REPLAYABLE = (LRScheduler, GradScaler, GeneratorState, StepCounts)
INTEGRATIONS = ("paceline.integrations.", framework_progress.__name__)
GENERATORS = "registered"  # The key of the script's own generators, beside the global ones.
NO_VALUES = (
    "paceline.state({name}=...) holds a tensor without values, such as a table that was created on the meta device or "
    "a copy of one; create the table without device='meta', or leave it out of {name}"
)


class Stateful(Protocol):
    """An object whose state can be saved, such as a scheduler, a GradScaler or a module."""

    def state_dict(self) -> Mapping[str, Any]:
        """Return the state."""

    def load_state_dict(self, state: Any) -> Any:
        """Replace the state."""


class ScriptState:
    """The state that Paceline tracks for one script, starting with its first API call."""

    def __init__(
        self,
        loop: LoopTracker,
        spec: TrainingSpec | None = None,
        on_irreplaceable: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._on_irreplaceable = on_irreplaceable
        self.run = RunFacts(loop.data_sets, spec)
        self.loops = LoopHistory()
        self.spacings = UpdateSpacings()
        self._left_loops: dict[str, int] = {}  # Until the next step. A script's last loop continues after a resume.
        self._trained: list[object] = []  # The distributed models and optimizers.
        self.loop = loop
        self._registered: dict[str, Stateful] = {}
        self.loaded = LoadedStates()
        self.random_at_epoch_end: dict[str, Any] | None = None
        self.framework: FrameworkProgress | None = None  # Set if a framework owns the loop.
        self.is_replayable = True  # False if a replacement could not reach the lost worker's state.

    def follow(self, progress: FrameworkProgress) -> None:
        """Register a framework's progress, because the framework runs the loop.

        The framework then chooses between its own checkpoints and Paceline's.
        """
        self.framework = progress
        self._registered[framework_progress.NAME] = progress
        self.loaded.stop_watching()

    @property
    def objects(self) -> dict[str, Stateful]:
        """Return the registered objects, except for sharded loaders, which are restored with their data position."""
        return {name: value for name, value in self._registered.items() if not self._is_sharded_loader(value)}

    def _is_sharded_loader(self, value: object) -> bool:
        return self.loop.data_sets.saves_state_of(value.unsharded if isinstance(value, ShardedLoader) else value)

    def random_states(self) -> dict[str, Any]:
        """Return the states of the global and the registered random generators."""
        own = {name: value.state_dict() for name, value in self.objects.items() if isinstance(value, GeneratorState)}
        return random_states() | ({GENERATORS: own} if own else {})

    def set_random_states(self, saved: Mapping[str, Any]) -> None:
        """Restore the result of `random_states`."""
        set_random_states(saved)
        self.load(saved.get(GENERATORS, {}))

    def epoch_ended(self, random: dict[str, Any] | None) -> None:
        """Keep the random state from the end of the last completed epoch."""
        self.random_at_epoch_end = random

    def continue_loops(self, saved: Mapping[str, Any] | None) -> None:
        """Restore the history of the script's declared loops from a snapshot."""
        self.loops = LoopHistory(**(saved or {}))

    def continue_spacings(self, saved: Mapping[int, Mapping[str, int]] | None) -> None:
        """Restore the recorded spacing between updates from a snapshot."""
        self.spacings = UpdateSpacings(saved)

    def loop_ended(self) -> None:
        """Add a declared loop to the history."""
        objects = self._untrained_objects() if self.loop.data_sets.policy.saves_checkpoints else {}
        follow_data = (DataLoader, ShardedLoader, StepCounts)
        self.loops.add({name: each.state_dict() for name, each in objects.items() if not isinstance(each, follow_data)})

    def loop_left(self, key: str, epochs: int) -> None:
        """Record that the script has left the paceline.epochs loop `key` after `epochs` epochs."""
        self._left_loops[key] = epochs

    def step_started(self) -> None:
        """Handle the start of a step. A resumed run must then skip the loops that the script has left with `break`."""
        self.loaded.stop_watching()
        self.loops.left |= self._left_loops
        self._left_loops.clear()

    def forbid_replay(self, reason: str) -> None:
        """Make the loss of this worker restart the whole training. A `reason` that is not empty is logged."""
        if self.is_replayable:
            self.is_replayable = False
            self._on_irreplaceable(reason)

    def add_trained(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Record a distributed model and its optimizer, which need no snapshot even if they are registered."""
        self._trained += [model, optimizer]

    def register(self, objects: Mapping[str, Any]) -> None:
        """Include objects in snapshots. Raises UsageError if one has no state that can be saved."""
        for name, given in objects.items():
            is_stateful = all(callable(getattr(given, method, None)) for method in ("state_dict", "load_state_dict"))
            value = given if is_stateful else plain_state.adapt(name, given)
            try:
                if not isinstance(value, DataLoader | ShardedLoader):  # Their state_dict() may start an iteration.
                    state_values.encode(state_values.without_shards(_with_values(name, value.state_dict())))
            except TypeError as error:
                where = "its state_dict()" if is_stateful else name
                raise UsageError(f"paceline.state({name}=...): {where}{error}") from None
            self._registered[name] = value

    def modules(self) -> dict[str, torch.nn.Module]:
        """Return the registered objects that are modules."""
        return {name: value for name, value in self.objects.items() if isinstance(value, torch.nn.Module)}

    def data_states(self) -> dict[str, Any]:
        """Return copies of the states of the registered objects that may change when a batch is drawn."""
        objects = {name: value for name, value in self.objects.items() if not isinstance(value, UPDATED_AFTER_A_STEP)}
        states = {name: _with_values(name, value.state_dict()) for name, value in objects.items()}
        # Sharded tensors follow the weights, and a copy of them may not fit on the device.
        return {name: copy.deepcopy(state) for name, state in states.items() if not state_values.has_shards(state)}

    def load(self, states: Mapping[str, Any]) -> None:
        """Load the states of those objects that are registered."""
        for name in states.keys() & self.objects.keys():
            target = self.objects[name]
            is_module = isinstance(target, torch.nn.Module)
            with self.loaded.restoring():
                target.load_state_dict(
                    states[name] if is_module else _on_devices_of(states[name], target.state_dict(), {})
                )

    def may_hold_schedule(self) -> bool:
        """Return True if a registered object could hold a learning rate schedule."""
        without = GradScaler | torch.nn.Module | StepCounts | GeneratorState
        return any(not isinstance(value, without) for value in self.objects.values())

    def has_scheduler(self) -> bool:
        """Return True if a framework saves a scheduler, or a registered object has a scheduler's `step` method."""
        others = (value for value in self.objects.values() if not isinstance(value, GradScaler | torch.optim.Optimizer))
        return self.framework is not None or any(callable(getattr(value, "step", None)) for value in others)

    def own_objects(self) -> dict[str, Stateful]:
        """Return the registered objects whose state may depend on losses or weights, so that a replay could change it.

        That is every object except those of the types in REPLAYABLE.
        """
        return {
            name: value
            for name, value in self._untrained_objects().items()
            if isinstance(value, ReduceLROnPlateau) or not isinstance(value, REPLAYABLE)
        }

    def _untrained_objects(self) -> dict[str, Stateful]:
        return {name: value for name, value in self.objects.items() if not any(value is each for each in self._trained)}

    def replay_obstacle(self, checks_scale: bool) -> str | None:
        """Return why a replay, which computes with newer weights, might not reproduce this worker's state, or None.

        A replay also sees other overflows, so a GradScaler needs a backend that compares the scale with the other
        workers' (`checks_scale`). An integration's own scalars do not count, because it requests a snapshot after each
        evaluation.
        """
        for name, value in self.own_objects().items():
            if not type(value).__module__.startswith(INTEGRATIONS):
                return f"the registered object {name} may depend on earlier losses or weights"
            if _has_tensor(value.state_dict(), int(value is self.framework)):
                return "the framework's state holds tensors, such as a weight average"
        scalers = (value for value in self.objects.values() if isinstance(value, GradScaler))
        if not checks_scale and any(scaler.is_enabled() for scaler in scalers):
            return "a GradScaler depends on earlier gradients"
        return None


def set_group_settings(optimizer: torch.optim.Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Apply the result of `group_settings`."""
    for group, settings in zip(optimizer.param_groups, groups, strict=False):
        for key, value in settings.items():
            if isinstance(group.get(key), torch.Tensor):
                group[key].copy_(value)  # Schedulers keep a reference to the tensor.
            else:
                group[key] = value


def _on_devices_of(saved: Any, current: Any, copies: dict[tuple[int, torch.device], torch.Tensor]) -> Any:
    """Move a saved state's tensors to the devices of their counterparts in `current`. Tied tensors stay tied."""
    if isinstance(saved, torch.Tensor) and isinstance(current, torch.Tensor):
        return copies.setdefault((id(saved), current.device), saved.to(current.device))
    if isinstance(saved, dict) and isinstance(current, Mapping):
        moved = copy.copy(saved)  # This keeps the type, such as OrderedDict.
        for key, value in saved.items():
            moved[key] = _on_devices_of(value, current.get(key), copies)
        return moved
    if type(saved) in (list, tuple) and isinstance(current, list | tuple) and len(current) == len(saved):
        return type(saved)(_on_devices_of(old, new, copies) for old, new in zip(saved, current, strict=True))
    return saved


def _with_values(name: str, state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a registered object's state. Raises UsageError if one of its tensors has no values to save."""
    if any(tensor.is_meta or (is_remote(tensor) and is_remote(tensor.detach())) for tensor in _tensors(state)):
        raise UsageError(NO_VALUES.format(name=name))
    return state


def _has_tensor(value: Any, min_dimensions: int) -> bool:
    return any(tensor.dim() >= min_dimensions for tensor in _tensors(value))


def _tensors(value: Any, around: tuple[int, ...] = ()) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple | deque) and id(value) not in around:  # It may contain itself.
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors(each, (*around, id(value)))
