"""Restore one optimizer group of a ring. Each worker reads a share of the files, and broadcasts it to the others."""

from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import msgspec
import torch

from paceline.base._torch.tensors import plain
from paceline.base.parameters import trained_parameters
from paceline.training.backends.all_reduce import group_checkpoint
from paceline.training.backends.all_reduce.group_checkpoint import FLAT
from paceline.training.backends.all_reduce.ring_optimizer import spread
from paceline.training.checkpoint.frozen_files import FrozenFiles
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.saved_tensors import Listing, SliceLoader
from paceline.training.model import optimizer_state
from paceline.training.model.signature import Signature
from paceline.training.model.tensor_bytes import memory


class Peers(NamedTuple):
    """The workers that restore together. `reading` ends once all have read their shares."""

    process_group: Any
    reading: AbstractContextManager[ProgressReporter]


@torch.no_grad()
def restore(
    restored: Restored,
    number: int,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    signature: Signature,
    others: Collection[torch.Tensor],
    frozen: FrozenFiles,
    peers: Peers | None = None,
) -> None:
    """Load group `number` from a checkpoint. `others` are the parameters that earlier groups train.

    With `peers`, only worker 0 gets the frozen weights and the buffers, and the caller must broadcast its model.
    Raises ModelMismatch or CheckpointDamaged.
    """
    restored.check_model(number, signature)
    rank, size = (peers.process_group.rank(), peers.process_group.size()) if peers else (0, 1)
    optimizer.state.clear()
    parameters = trained_parameters(optimizer)
    dense = [plain(each.detach()).contiguous() for each in parameters]
    held = {index: {0: each.view(-1)} for index, each in enumerate(dense)}
    untrained = {
        name: each for name, each in group_checkpoint.untrained(model, signature).items() if each not in others
    }
    writers = range(restored.manifest.shards)
    with peers.reading if peers else nullcontext(ProgressReporter()) as progress:
        loader = SliceLoader(restored, number, held, untrained, progress)
        if rank == 0:
            files = group_checkpoint.frozen_files_of(model, optimizer, signature, number)
            with frozen.restoring(files, restored, progress) as loaded:
                loader.read_frozen(loaded)
        listings = {writer: loader.read(writer) for writer in writers[rank::size]}
    if peers and size > 1:
        device = parameters[0].device
        for writer in writers:
            listing = _broadcast(listings.get(writer), peers.process_group, device, writer % size)
            spread(loader.targets(listing), peers.process_group, device, writer % size)
    if rank == 0:
        loader.check_complete(signature)
    for index, parameter in enumerate(parameters):
        if not parameter.is_contiguous():
            parameter.copy_(dense[index])
        if (state := loader.states.pop((index, 0), None)) is not None:
            settings = optimizer.param_groups[signature.groups[index]]
            optimizer.state[parameter] = {
                key.removeprefix(FLAT): _placed(key, value, parameter, settings)
                for key, value in optimizer_state.split(state)[0].items()
            }


def _broadcast(listing: Listing | None, process_group: Any, device: torch.device, root: int) -> Listing:
    encoded = msgspec.json.encode(listing)
    length = torch.tensor(len(encoded), dtype=torch.int64, device="cpu")
    spread([length], process_group, device, root)
    data = torch.frombuffer(bytearray(int(length) if listing is None else encoded), dtype=torch.uint8)
    spread([data], process_group, device, root)
    return msgspec.json.decode(memory(data), type=Listing)


def _placed(key: str, value: Any, parameter: torch.Tensor, settings: dict[str, Any]) -> Any:
    if isinstance(value, torch.Tensor) and value.shape == (parameter.numel(),):
        value = value.view(parameter.shape)
        if value.dim() and value.stride() == parameter.stride() and not key.startswith(FLAT):
            return value
    return group_checkpoint.place_state_value(key, value, parameter, settings)
