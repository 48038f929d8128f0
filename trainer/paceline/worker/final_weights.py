"""Handle what a script does to its model after its last step, such as loading the best weights or merging adapters."""

from collections.abc import Sequence
from functools import partial

import torch

from paceline._torch.remote_tensors import is_remote
from paceline._torch.tensors import uncompiled
from paceline.checkpoint import weights
from paceline.data.datasets import CommonStore
from paceline.data.sampling import fingerprint
from paceline.files.patient_log import retry_on_full_disk
from paceline.model import sharded_weights, weight_files
from paceline.model.description import parameter_names
from paceline.model.tensor_bytes import readable_tensors, storable
from paceline.model.weight_checksum import checksums
from paceline.terminal import script_warnings
from paceline_core.launch import Launch

DIFFERENT = (
    "worker-%d and worker-%d loaded different weights after their last step, so they end with different models; the "
    "result is that of the lowest rank. To choose the best weights alike, compare a loss from paceline.mean(), and "
    "keep it and the weights in a dict that you pass to paceline.state()"
)
FORGOTTEN = (
    "the script changed its weights after its last step, in a worker that resumed at step %d without the script's "
    "variables. If those are its best weights, they are the best since that step only; keep the best loss and weights "
    "in a dict that you pass to paceline.state()"
)
OLD_STRUCTURE = (
    "the script removed %s from the model, but the final weights still have it, so a merged adapter counts twice in "
    "them; save the model in the script"
)
OF_ONE_WORKER = (
    "the script removed %s from the model, so the final weights are worker-0's, without the updates that other workers "
    "made after its last step; to keep those, change a copy of the model instead"
)


def check(parameters: Sequence[torch.Tensor], store: CommonStore, forgotten_steps: int) -> None:
    """Warn if another worker ends with other weights, or if this one knows nothing of its first `forgotten_steps`."""
    other = store.differs_from("final weights", fingerprint(checksums(parameters).tolist()))
    if other not in (None, store.rank):
        script_warnings.warn(DIFFERENT, store.rank, other)
    if forgotten_steps:
        script_warnings.warn(FORGOTTEN, forgotten_steps)


def save_if_restructured(launch: Launch, index: int, model: torch.nn.Module, names: set[str]) -> None:
    """Write a model that has lost some of the parameter `names` that the servers know. It replaces theirs."""
    removed = names - parameter_names(model)
    if not removed:
        return
    state = {} if any(map(is_remote, model.parameters())) else uncompiled(model).state_dict()
    tensors = {name: storable(each) for name, each in readable_tensors(state).items()}
    if not tensors or any(each.is_quantized or each.is_meta for each in tensors.values()):
        script_warnings.warn(OLD_STRUCTURE, min(removed))
    elif folder := weights.final_folder(launch, sum(each.nbytes for each in tensors.values())):
        placements = {
            name: sharded_weights.Placement((0,) * each.dim(), tuple(each.shape), (name,))
            for name, each in tensors.items()
        }
        metadata = sharded_weights.metadata(placements) | {sharded_weights.WORKERS: "1"}
        path = folder / weight_files.worker_file(0, index)
        retry_on_full_disk(partial(weights.save, tensors, path, metadata), lambda: False)
        if not launch.spec.knobs.waits_for_all:
            script_warnings.warn(OF_ONE_WORKER, min(removed))
