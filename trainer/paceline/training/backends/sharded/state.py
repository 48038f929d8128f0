"""Save and restore a sharded model. Each worker copies, writes and reads only chunks."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from paceline.base._torch import sharding
from paceline.training.backends.sharded import setup
from paceline.training.backends.sharded.layout import Chunk, Held, Layout
from paceline.training.backends.sharded.objects import ModelTensors, has_references
from paceline.training.backends.sharded.optimizer import ShardedOptimizer
from paceline.training.checkpoint import frozen_files, part_writer
from paceline.training.checkpoint.frozen_files import FrozenFile, FrozenFiles
from paceline.training.checkpoint.part_report import shard_name
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.shards import Chunks, ChunkTarget, ShardEntry, ShardPart, ShardReader
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.data.loop_inference import LoopTracker
from paceline.training.model import state_values
from paceline.training.model.description import parameter_names
from paceline.training.model.optimizer_extras import inner_optimizers
from paceline.training.model.optimizer_state import is_kept_on_cpu
from paceline.training.model.weight_checksum import fingerprints
from paceline.training.recovery.script_state import Stateful
from paceline_core.errors import UsageError

REMOVED = "the script removed {name} from the model before its last step was saved; loop with paceline.steps()"


class ShardedState:
    """One worker's chunks of all optimizer groups. `groups` grows with each call of paceline.distribute().

    They are copied when the snapshot is captured, so that they include what the script changes after a step.
    """

    def __init__(self, groups: Sequence[ShardedOptimizer], layout: Layout, rank: int, loop: LoopTracker) -> None:
        self._groups = groups
        self._layout = layout
        self._rank = rank
        self._loop = loop
        self._has_ended = False
        self._frozen = FrozenFiles()
        self._buffers: list[dict[str, torch.Tensor]] = []  # Per group, copies from the end of the checkpoint's step.
        self._aside: dict[str, Held] = {}  # The tensors that the newest snapshot refers to, until they are copied.
        self._loaded: dict[int, dict[str, list[int]]] = {}  # The fingerprints of each group that was restored.

    def checkpoint_due(self) -> list[ShardPart]:
        """Copy only the buffers, because the snapshot may be captured only after the next forward pass."""
        self._buffers = [{name: each.clone() for name, each in group.buffers().items()} for group in self._groups]
        return []

    def release(self) -> None:
        """Free the copies of the buffers that `checkpoint_due` made."""
        self._buffers = []

    def plan(self, group: ShardedOptimizer) -> None:
        """Compute and cache this worker's chunks of a new optimizer group, while the process groups still exist."""
        for held in self.model_tensors(group).values():
            self._chunk(held)

    def watch_frozen(self, number: int) -> None:
        """Record a group's frozen chunks before it trains."""
        self._frozen.watch(self._model_chunks(number, self.model_tensors(self._groups[number]))[1])

    def take_parts(self, with_changes: bool) -> list[ShardPart | str]:
        """Copy this worker's chunks of each group, or return why that failed."""
        buffers = self._buffers if self._loop.has_gradients else [{} for _ in self._groups]
        self._has_ended = not with_changes  # No earlier copy of the weights exists.
        parts = [part_writer.attempt(partial(self._part, number, each)) for number, each in enumerate(buffers)]
        self._aside = {}
        return parts

    def set_shards_aside(self, snapshot: WorkerSnapshot) -> WorkerSnapshot:
        """Return a snapshot without its sharded tensors, which the next `take_parts` copies."""
        self._aside = {}
        set_aside = partial(self._patterns().set_aside, held=self._aside)
        objects = {name: set_aside(name, state) for name, state in snapshot.objects.items()}
        extras = set_aside("distributed optimizers", snapshot.optimizer_extras)
        return replace(snapshot, objects=objects, optimizer_extras=extras)

    def with_shards(
        self, restored: Restored, snapshot: WorkerSnapshot, registered: Mapping[str, Stateful]
    ) -> WorkerSnapshot:
        """Restore the sharded tensors that `set_shards_aside` removed from a snapshot, using the current mesh.

        A module is filled in place. Raises CheckpointDamaged.
        """
        held: dict[str, Held] = {}
        allocate = partial(self._patterns().allocate, held=held)
        objects = {
            name: allocate(snapshot.objects[name], target.state_dict(), in_place=isinstance(target, torch.nn.Module))
            for name, target in registered.items()
            if has_references(snapshot.objects.get(name))
        }
        extras = allocate((snapshot.optimizer_extras or [])[: len(self._groups)], None, in_place=False)
        if held:
            targets = {key: self._target(each) for key, each in held.items()}
            ShardReader(restored, 0, self._rank, ProgressReporter()).fill("objects", targets)
        return replace(snapshot, objects=snapshot.objects | objects, optimizer_extras=extras)

    def weights(self, model: torch.nn.Module) -> tuple[Chunks, set[str]]:
        """Return this worker's chunks of a model's state dict, without copying those on the CPU, and the trained keys.

        They include the parameters outside the model that its optimizers train.
        """
        groups = [group for group in self._groups if group.model is model]
        trained = {
            info.name: parameter
            for group in groups
            for info, parameter in zip(group.signature.parameters, group.parameters, strict=True)
        }
        tensors = {name: each for name, each in trained.items() if name not in groups[0].names}
        tensors |= _state_dict(groups[0])
        parameters = parameter_names(model) | trained.keys()
        held = {
            name: Held(each, number if name in parameters else _own_unless_sharded(each, 0))
            for number, (name, each) in enumerate(tensors.items())
        }
        return self._chunks(held, {name: (name,) for name in held}, lambda each: each.cpu().contiguous()), set(trained)

    def restore(self, restored: Restored, number: int, progress: ProgressReporter, with_replicas: bool = False) -> None:
        """Load a group from a checkpoint of any layout. Raises ModelMismatch or CheckpointDamaged.

        `with_replicas` leaves out the chunks that a replica reads, and all must then call `share_with_replicas`.
        """

        def targets(tensors: Mapping[str, Held]) -> dict[str, ChunkTarget]:
            return {
                key: self._target(held)
                for key, held in tensors.items()
                if not with_replicas or self._chunk(held).is_owner or not self._layout.route(*held)
            }

        group = self._groups[number]
        restored.check_model(number, group.signature, is_sharded=True)
        reader = ShardReader(restored, number, self._rank, progress)
        tensors = {key: held for key, held in self.model_tensors(group).items() if key in reader.index.parameters}
        with self._frozen.restoring(self._model_chunks(number, tensors)[1], restored, progress) as loaded:
            known = {key for file in loaded for key in file.tensors}
            reader.fill("parameters", targets({key: held for key, held in tensors.items() if key not in known}))
        group.optimizer.state.clear()
        for key, saved in (*reader.index.optimizer.items(), *reader.index.values.items()):
            index, _, name = key.partition(":")
            parameter = group.parameters[int(index)]
            is_on_cpu = is_kept_on_cpu(name, group.optimizer.param_groups[group.signature.groups[int(index)]])
            value = _empty_state(saved, parameter, is_on_cpu) if isinstance(saved, ShardEntry) else saved
            group.optimizer.state[parameter][name] = value
        reader.fill("optimizer", targets(_state_tensors(group)))

    def share_with_replicas(self, group: ShardedOptimizer, device: torch.device) -> None:
        """Broadcast each restored chunk to the other workers that hold the same chunk."""
        tensors = self.model_tensors(group) | _state_tensors(group)
        for _, held in sorted(tensors.items()):
            setup.broadcast(held.tensor, self._layout.route(*held), device)
        self._loaded[self._groups.index(group)] = _fingerprints(tensors)

    def restore_again(self, restored: Restored) -> None:
        """Reload from the checkpoint each optimizer group that the script has changed since `restore`."""
        for number, before in [*self._loaded.items()]:
            group = self._groups[number]
            now = _fingerprints(self.model_tensors(group) | _state_tensors(group))
            # A later group may have taken over parameters that this one does not train.
            if now != {key: value for key, value in before.items() if key in now or key not in group.frozen}:
                self.restore(restored, number, ProgressReporter())
        self._loaded.clear()

    def model_tensors(self, group: ShardedOptimizer) -> dict[str, Held]:
        """Return a group's parameters and buffers by name, without the parameters that only other groups train."""
        trained = {id(parameter) for each in self._groups for parameter in each.parameters}
        held = {info.name: Held(group.parameters[n], n) for n, info in enumerate(group.signature.parameters)}
        held |= {name: Held(each, n) for n, (name, each) in enumerate(group.frozen.items()) if id(each) not in trained}
        return held | {name: Held(each, _own_unless_sharded(each, 0)) for name, each in group.buffers().items()}

    def _patterns(self) -> ModelTensors:
        tensors: dict[tuple[int, str], torch.Tensor] = {}
        parameter_of: dict[int, torch.Tensor] = {}
        for number, group in enumerate(self._groups):
            named = dict(zip((info.name for info in group.signature.parameters), group.parameters, strict=True))
            named |= group.frozen | {sharding.own_name(name): each for name, each in group.model.named_buffers()}
            named |= {alias: named[name] for alias, name in group.signature.aliases.items() if name in named}
            tensors |= {(number, name): each for name, each in named.items()}
            for optimizer in (group.optimizer, *inner_optimizers(group.optimizer)):
                parameter_of |= {id(value): path[0] for path, value in state_values.leaves(optimizer.state)}
        return ModelTensors(tensors, parameter_of)

    def _part(self, number: int, buffers: dict[str, torch.Tensor]) -> ShardPart:
        group = self._groups[number]
        if self._has_ended and (removed := group.names - parameter_names(group.model)):
            raise UsageError(REMOVED.format(name=min(removed)))
        tensors = {name: Held(buffers.get(name, each), n) for name, (each, n) in self.model_tensors(group).items()}
        chunks, files = self._model_chunks(number, tensors)
        copies = {key: part_writer.copy(each) for key, each in frozen_files.without(chunks.tensors, files).items()}
        return ShardPart(
            step=sum(each.number for each in self._groups),
            pair=number,
            pairs=len(self._groups),
            version=group.number,
            parameters=replace(chunks, tensors=copies),
            optimizer=self._chunks(_state_tensors(group), {}, part_writer.copy),
            values={key: value for key, _, value in _state(group) if not isinstance(value, torch.Tensor)},
            trained=tuple(info.name for info in group.signature.parameters),
            signature=group.signature.to_json() if self._rank == 0 else None,
            objects=self._chunks(self._aside, {}, part_writer.copy) if self._aside and number == 0 else None,
            frozen=[self._frozen.take(file, part_writer.copy) for file in files],
        )

    def _model_chunks(self, number: int, tensors: dict[str, Held]) -> tuple[Chunks, list[FrozenFile]]:
        """Return this worker's live chunks of a group's model, and the files for those that are frozen."""
        group = self._groups[number]
        chunks = self._chunks(tensors, _state_dict_names(group), lambda each: each)
        in_optimizer = (info.name for info in group.signature.parameters if not tensors[info.name].tensor.requires_grad)
        return chunks, chunks.frozen_files(shard_name(self._rank, number), (*group.frozen, *in_optimizer))

    def _chunks(
        self, held: dict[str, Held], names: dict[str, tuple[str, ...]], copy: Callable[[torch.Tensor], torch.Tensor]
    ) -> Chunks:
        entries = {}
        tensors = {}
        for key, each in held.items():
            tensor = each.tensor
            chunk = self._chunk(each)
            is_saved = chunk.is_owner and (all(chunk.sizes) or not tensor.numel())
            dtype = str(tensor.dtype).removeprefix("torch.")
            sizes = chunk.sizes if is_saved else None
            entries[key] = ShardEntry(tuple(tensor.shape), dtype, sharding.is_dtensor(tensor), chunk.offsets, sizes)
            if is_saved:
                tensors[key] = copy(sharding.local(tensor))
        return Chunks(entries, tensors, names)

    def _chunk(self, held: Held) -> Chunk:
        return self._layout.chunk(held.tensor, self._rank if held.number is None else held.number)

    def _target(self, held: Held) -> ChunkTarget:
        return ChunkTarget(sharding.local(held.tensor), self._chunk(held).offsets)


def _state_dict(group: ShardedOptimizer) -> dict[str, torch.Tensor]:
    """Return the tensors that a model holds now, by their names without wrappers."""
    model = group.model
    gathered = {}
    if parameter_names(model) != group.names:
        # An adapter may have been merged into parameters that FSDP2 had left gathered, which state_dict() discards.
        known = set(map(id, (*group.parameters, *group.frozen.values())))
        named = model.named_parameters(remove_duplicate=False)
        gathered = {sharding.own_name(name): each.detach().clone() for name, each in named if id(each) not in known}
    state = {sharding.own_name(name): each for name, each in model.state_dict().items()}
    return {name: gathered.get(name, each) for name, each in state.items() if isinstance(each, torch.Tensor)}


def _fingerprints(held: dict[str, Held]) -> dict[str, list[int]]:
    return fingerprints({name: sharding.local(each.tensor) for name, each in held.items()})


def _state(group: ShardedOptimizer) -> Iterator[tuple[str, int, Any]]:
    """Yield the key, the parameter's index and the value of each entry of the optimizer's state."""
    for index, parameter in enumerate(group.parameters):
        for name, value in group.optimizer.state.get(parameter, {}).items():
            yield f"{index}:{name}", index, value


def _state_tensors(group: ShardedOptimizer) -> dict[str, Held]:
    return {
        key: Held(value, index if value.shape == group.parameters[index].shape else _own_unless_sharded(value, index))
        for key, index, value in _state(group)
        if isinstance(value, torch.Tensor)
    }


def _own_unless_sharded(tensor: torch.Tensor, number: int) -> int | None:
    """Return `number` for a DTensor, and otherwise None, so that every worker saves its own copy.

    Nothing keeps an ordinary buffer, such as BatchNorm's, equal on all workers.
    """
    return number if sharding.is_dtensor(tensor) else None


def _state_dict_names(group: ShardedOptimizer) -> dict[str, tuple[str, ...]]:
    """Return the names under which each tensor is in the state dict: several if it is tied, or none."""
    signature = group.signature
    kept = (info.name for info in (*signature.parameters, *signature.untrained) if info.name not in signature.transient)
    names: dict[str, tuple[str, ...]] = {name: (name,) for name in kept}
    for alias, name in signature.aliases.items():
        if name in names:
            names[name] += (alias,)
    return names


def _empty_state(entry: ShardEntry, parameter: torch.Tensor, is_on_cpu: bool) -> torch.Tensor:
    """Create a tensor of the optimizer's state as the optimizer would."""
    dtype = getattr(torch, entry.dtype)
    if entry.shape and entry.shape == parameter.shape:
        return torch.empty_like(parameter, dtype=dtype, requires_grad=False)
    if entry.is_dtensor:
        return parameter.detach().new_zeros(entry.shape, dtype=dtype)
    return torch.empty(entry.shape, dtype=dtype, device="cpu" if is_on_cpu else parameter.device)
