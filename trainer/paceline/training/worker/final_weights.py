"""Handle what a script does to its model after its last step, such as loading the best weights or merging adapters."""

from collections.abc import Mapping, Sequence
from functools import partial

import torch

from paceline.base._torch.tensors import uncompiled
from paceline.base.files.buffering_log import retry_on_full_disk
from paceline.base.parameters import checksums
from paceline.base.terminal import script_warnings
from paceline.training._torch.remote_tensors import is_remote
from paceline.training.checkpoint import weights
from paceline.training.data.datasets import CommonStore
from paceline.training.data.sampling import fingerprint
from paceline.training.model import state_entries, weight_files
from paceline.training.model.description import parameter_names
from paceline.training.model.tensor_bytes import readable_tensors, storable
from paceline_core.lifecycle.launch import ProcessSettings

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
    """Warn if this worker's final weights differ from another worker's.

    Also warn if `forgotten_steps` is not 0: the script has resumed after that many steps without any state of its own,
    such as its best weights.
    """
    other = store.differs_from("final weights", fingerprint(checksums(parameters).tolist()))
    if other not in (None, store.rank):
        script_warnings.warn(DIFFERENT, store.rank, other)
    if forgotten_steps:
        script_warnings.warn(FORGOTTEN, forgotten_steps)


class ModelOnServers:
    """A model that is trained on parameter servers. At the end, worker 0 writes the entries that the servers lack."""

    def __init__(self, launch: ProcessSettings, index: int, model: torch.nn.Module) -> None:
        self._launch = launch
        self._index = index
        self._model = model
        self._names = parameter_names(model)
        self._held = {key for key, name in (state_entries.names_by_key(model) or {}).items() if name}
        if not launch.spec.knobs.waits_for_all:  # The servers' parameters are newer than a copy that a hook makes.
            self._held |= self._names

    def save_rest(self) -> None:
        """Write the state dict's entries that the servers lack. Raises OSError.

        If the script has removed parameters, as merging an adapter does, write the whole model instead.
        """
        if removed := self._names - parameter_names(self._model):
            self._replace(min(removed))
            return
        entries = state_entries.tensor_entries(self._model) or {}
        extras = readable_tensors(
            {key: each for key, each in entries.items() if key not in self._held and _has_values(each)}
        )
        if extras:
            self._write(extras, weight_files.extras_file(self._index))

    def _replace(self, removed: str) -> None:
        has_tables = any(map(is_remote, self._model.parameters()))
        tensors = {} if has_tables else readable_tensors(uncompiled(self._model).state_dict())
        if not tensors or not all(map(_has_values, tensors.values())):
            script_warnings.warn(OLD_STRUCTURE, removed)
        elif (
            self._write(tensors, weight_files.worker_file(0, self._index)) and not self._launch.spec.knobs.waits_for_all
        ):
            script_warnings.warn(OF_ONE_WORKER, removed)

    def _write(self, tensors: Mapping[str, torch.Tensor], name: str) -> bool:
        """Write these tensors to a file. Return False if the training has no folder for its final weights."""
        folder = weights.final_folder(self._launch, sum(each.nbytes for each in tensors.values()))
        if folder is not None:
            converted = {key: storable(each) for key, each in tensors.items()}
            retry_on_full_disk(partial(weights.save_as_chunks, converted, folder / name), lambda: False)
        return folder is not None


def _has_values(tensor: torch.Tensor) -> bool:
    return tensor.layout is torch.strided and not (is_remote(tensor) or tensor.is_quantized or tensor.is_meta)
