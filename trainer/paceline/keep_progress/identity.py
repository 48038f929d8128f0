"""Recognize one call of a training loop in another attempt, by its first weights, its data and its settings.

In doubt, a setting counts. The price is then a training that starts over with a warning, and not a wrong result.
"""

from __future__ import annotations

import argparse
import enum
import json
import os
import re
import signal
import stat
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from paceline.base import json_text
from paceline.keep_progress import generators
from paceline.keep_progress.fingerprints import SCALARS, digest, model_tensors
from paceline.keep_progress.script_state import own_attributes

SAMPLED_ROWS = 16
LOADER_SECONDS = 600  # Creating a loader may build a cache, which must not be cut short.
SAMPLE_SECONDS = 60
COLLECTIVES = ("all_gather", "all_gather_object", "all_reduce", "broadcast", "broadcast_object_list")
NO_SAMPLE = "another process could not read the training data, for example because it is on a GPU"
# The names of settings that only say where something is stored, or what a run is called.
LOCATIONS = re.compile(r"(^|_)(dir|dirpath|path|file|folder|run_name|run_id|timestamp|start_time|version)$")
# The names of a framework's arguments that decide only what is shown or stored.
ONLY_OUTPUT = re.compile(
    r"(^|_)(log|logging|report|save|hub|push|tqdm|resume|project|trackio|debug|timeout|local_rank|pin_memory)($|_)"
)


class Identity(NamedTuple):
    """The digests of what a call trains. Each field's name is how a message calls it."""

    weights: str
    data: str
    settings: str

    def differences(self, other: Identity) -> list[str]:
        """Return the names of the fields that differ."""
        return [name for name in self._fields if getattr(self, name) != getattr(other, name)]


class DataSample(NamedTuple):
    """The result of reading a few rows of the training data."""

    digest: str
    is_random: bool  # Reading may draw random numbers, as augmentation does.


def of_call(model: torch.nn.Module, data: DataSample, settings: Sequence[object]) -> Identity:
    """Return the identity of a call. Of the `settings`, dicts count by their items, and objects by their attributes."""
    modules = [(type(each).__name__, _scalars(vars(each))) for each in model.modules()]
    tensors = model_tensors(model)
    trained = [each.requires_grad for each in tensors.values()]
    given = [_scalars(each if isinstance(each, Mapping) else own_attributes(each)) for each in settings]
    return Identity(
        digest([digest(each) for each in tensors.values()]),
        data.digest,
        digest([torch.initial_seed(), repr(modules), repr(trained), repr(given)]),
    )


def deciding_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return a framework's arguments, without those that decide only what is shown or stored."""
    return {name: value for name, value in arguments.items() if not ONLY_OUTPUT.search(name)}


def sample_data(loaders: Callable[[], Sequence[Any]]) -> DataSample:
    """Read a few rows of each loader's dataset. Raises OSError, or ValueError if they cannot be read.

    A forked process reads them, because reading may change the dataset or the generators. It cannot use this
    process's connections, and has its own positions in open files.
    """
    reading, writing = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # DataLoader forks in the same way.
        pid = os.fork()
    if pid == 0:
        try:
            _isolate(keep=writing)
            signal.alarm(LOADER_SECONDS)
            created = loaders()
            signal.alarm(SAMPLE_SECONDS)
            digests, draws = zip(*map(_sample, created)) if created else ((), ())
            os.write(writing, json_text.dumps([digest(digests), any(draws)]).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb", buffering=0) as pipe:
        with suppress(ChildProcessError):
            os.waitpid(pid, 0)
        os.set_blocking(reading, False)  # A process that the dataset has started may keep the pipe open.
        answer = pipe.read()
    if not answer:
        raise ValueError(NO_SAMPLE)
    return DataSample(*json.loads(answer))


def _isolate(keep: int) -> None:
    """Prepare the forked process, which has neither the parent's threads nor its peers."""

    def refuse(*_: object, **__: object) -> None:
        raise RuntimeError("this process has no peers")

    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    _detach_descriptors(keep)
    torch.set_num_threads(1)
    vars(torch.distributed).update(dict.fromkeys(COLLECTIVES, refuse), barrier=lambda *_, **__: None)


def _sample(loader: Any) -> tuple[str, bool]:
    """Return the digest of one loader's data, and whether reading it draws random numbers."""
    dataset = getattr(loader, "dataset", loader)
    settings = _scalars(vars(loader)) if isinstance(loader, DataLoader) else {}
    if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
        return digest([settings, type(dataset).__name__]), True  # A stream may hand each row out only once.
    size = len(dataset)
    whole = dataset.tensors if isinstance(dataset, TensorDataset) else dataset  # This counts if it is plain data.
    known = [settings, size, whole, getattr(dataset, "indices", None)]
    own = generators.of_data([loader])
    first = generators.states_of(own)
    digests = []
    with suppress(Exception):  # The dataset may need a connection or a GPU.
        for _ in range(2):
            generators.set_states(own, first)
            rows = [dataset[index] for index in range(0, size, 1 + size // SAMPLED_ROWS)]
            digests.append(digest(rows))
        if (collate := getattr(loader, "collate_fn", None)) is not None:
            collate(rows)
        if digests[0] == digests[1]:
            return digest([known, digests[0]]), digest(generators.states_of(own)) != digest(first)
    return digest([known, digests[:1] if len(set(digests)) == 1 else None]), True


def _detach_descriptors(keep: int) -> None:
    """Replace each inherited regular file by a new opening of it, and each socket and pipe by /dev/null."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            descriptor = int(name)
            mode = os.fstat(descriptor).st_mode
            if descriptor <= 2 or ((stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode)) and descriptor != keep):
                os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
            elif stat.S_ISREG(mode):
                own = os.open(f"/proc/self/fd/{name}", os.O_RDONLY)
                os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
                os.dup2(own, descriptor)


def _scalars(values: Mapping[Any, Any], depth: int = 2) -> dict[str, Any]:
    """Return the public numbers, flags and words among some named values, also in lists and nested settings."""
    found: dict[str, Any] = {}
    for name, value in values.items():
        if not isinstance(name, str) or name.startswith("_") or name == "training" or LOCATIONS.search(name):
            continue
        items = value if isinstance(value, (list, tuple)) else [value]
        if isinstance(value, (Mapping, argparse.Namespace)) and depth:
            found[name] = _scalars(value if isinstance(value, Mapping) else vars(value), depth - 1)
        elif all(isinstance(each, (*SCALARS, enum.Enum)) and not os.path.isabs(str(each)) for each in items):
            found[name] = sorted(map(repr, items)) if all(isinstance(each, str) for each in items) else list(items)
    return dict(sorted(found.items()))
