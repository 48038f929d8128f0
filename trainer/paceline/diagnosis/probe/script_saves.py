"""Notice when a script saves its weights, and whether it may have loaded any.

A *save* is a call that writes a state with the model's weights or its optimizer's, and returns without an error. It
gets a checksum of a few weights, by which a later attempt that has loaded them is recognized. Every such call
that writes a file, in any rank and whatever it holds, is also guarded against a stop; see `base/running_saves.py`.
"""

from __future__ import annotations

import hashlib
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import islice
from pathlib import Path
from typing import Any
from weakref import ref

import torch
from torch.optim import Optimizer

from paceline.base._torch import device as devices
from paceline.base._torch.device import Readback
from paceline.base._torch.fail_safe import fail_safe
from paceline.base.files import mounts
from paceline.base.parameters import trained_parameters
from paceline.base.running_saves import SaveGuard
from paceline.base.terminal.text import printable
from paceline.diagnosis._torch import checkpoint_calls
from paceline.diagnosis._torch.checkpoint_calls import LibraryCalls
from paceline.diagnosis._torch.entry_points import AfterCall, Begin
from paceline.diagnosis.probe import tensor_sizes
from paceline.diagnosis.probe.input_checksums import StepInputs, sample, token
from paceline.diagnosis.probe.step_counters import LIGHTNING_PACKAGES
from paceline_core.diagnosis.script_progress import MAX_SAVES, WRITING_THREAD, SeenSave
from paceline_core.text_length import TEXT_LENGTH

SAMPLED_TENSORS = 32
VALUES_A_TENSOR = 8
SAME_SAVE_SECONDS = 30.0  # After a longer pause, such as an evaluation, a call belongs to another save.
SEARCHED_VALUES = 2000  # Of a saved object, so that a large dataset takes no time.
SEARCHED_ITEMS = 200  # Of each container in it.


class Checksum:
    """The checksum of some of an optimizer's weights, which may still be on their way from the device."""

    def __init__(self, optimizer: Optimizer | None) -> None:
        parameters = [] if optimizer is None else trained_parameters(optimizer)
        sampled = parameters[:: math.ceil(len(parameters) / SAMPLED_TENSORS) or 1]
        chosen = list(tensor_sizes.dense(dict(enumerate(sampled))).values())
        flat = [each.view(-1) for each in chosen if each.device == chosen[0].device and each.is_contiguous()]
        values = [each[:: len(each) // VALUES_A_TENSOR or 1][:VALUES_A_TENSOR].float() for each in flat]
        is_readable = values and not devices.is_capturing(values[0].device)
        self._values = Readback(torch.cat(values)) if is_readable else None

    def is_ready(self) -> bool:
        """Return True if `text` can be read without waiting."""
        return self._values is None or self._values.is_ready()

    @cached_property
    def text(self) -> str:
        """Return the checksum, or "" if there are no weights to read."""
        if self._values is None:
            return ""
        return hashlib.sha256(repr(self._values.wait().tolist()).encode()).hexdigest()[:12]


@dataclass
class _Save:
    """One save. `began` and `ended` are from time.monotonic."""

    step: int
    checksum: Checksum
    path: str
    began: float
    ended: float = 0.0
    data_pass: object = None  # The one in which it was made, until the model is called again.
    next_batch: StepInputs | None = None
    is_followed: bool = False  # The step after it has ended.

    @cached_property
    def disk(self) -> tuple[bool, bool]:
        """Return whether the path is on the container's own disk, and whether it is in the working directory."""
        if not self.path:
            return False, False
        path = Path(os.path.realpath(self.path))
        return mounts.volume_of(path) is None, Path.cwd() in path.parents

    def seen(self) -> SeenSave:
        path = printable(self.path, TEXT_LENGTH)
        seconds_ago = time.monotonic() - self.ended
        seconds = self.ended - self.began
        return SeenSave(self.step, seconds_ago, self.checksum.text, path, *self.disk, seconds, token(self.next_batch))


class ScriptSaves:
    """An observer of one process's saves. `steps` returns the number of completed steps, and `on_save` follows a save.

    `data_pass` returns a value that differs for each pass over a DataLoader, or None if the script uses none.

    Any thread may save, but only the one that trains can tell which weights belong to a step.
    """

    def __init__(self, steps: Callable[[], int], on_save: Callable[[], None], data_pass: Callable[[], object]) -> None:
        saving: dict[str, Begin] = {
            checkpoint_calls.TORCH_SAVE: partial(self._saves_state, ("obj", "f"), True),
            checkpoint_calls.SAFETENSORS_SAVE: partial(self._saves_state, ("tensor_dict", "filename"), True),
            checkpoint_calls.DCP_SAVE: partial(self._saves_state, ("state_dict", "storage_writer"), False),
        }
        # Lightning gives torch.save a buffer, and writes the file afterwards.
        saving |= {
            f"{each}.trainer.trainer:Trainer.save_checkpoint": self._saves_trainer for each in LIGHTNING_PACKAGES
        }
        self.calls = LibraryCalls(saving)
        self.loads = LibraryCalls(
            dict.fromkeys((checkpoint_calls.TORCH_LOAD, checkpoint_calls.LOAD_STATE), self._loads)
        )
        self._guard = SaveGuard(steps)
        self._steps = steps
        self._on_save = on_save
        self._data_pass = data_pass
        self._has_loaded = False
        self._names = {"weight", "bias"}  # The last parts of the parameters' names.
        self._shape: torch.Size | None = None  # Of the largest parameter.
        self._optimizer: Callable[[], Optimizer | None] = lambda: None
        self._process = 0  # The IDs of the process and the thread that train.
        self._thread = 0
        self._saves = deque[_Save](maxlen=MAX_SAVES)

    @property
    def may_have_loaded(self) -> bool:
        """Return True unless the script has certainly loaded no weights since the observing began."""
        return self._has_loaded or any(name in sys.modules for name in checkpoint_calls.LOADING_MODULES)

    def add_names(self, names: Iterable[str]) -> None:
        """Record the names of a model's parameters, by which its state is recognized."""
        self._names.update(name.rpartition(".")[2] for name in names)

    def follow(self, optimizer: Optimizer) -> None:
        """Take the checksums from this optimizer's weights, unless an earlier optimizer still exists."""
        if self._optimizer() is None:
            self._optimizer = ref(optimizer)
            self._process = os.getpid()
            self._thread = threading.get_ident()
            self._shape = max((each.shape for each in trained_parameters(optimizer)), key=math.prod, default=None)

    @fail_safe("saves")
    def add_extra(self, path: str, seconds: float) -> None:
        """Record an extra save of `runPolicy.keepProgress`, which has just ended. Its files may be written later."""
        if self._process == os.getpid():
            self._begin(None)(None)
            self._saves[-1].path = path
            self._saves[-1].began = self._saves[-1].ended - seconds

    def model_called(self, arguments: Any) -> None:
        """Sample the first inputs after a save, unless they begin a pass, which may rightly be like the first one."""
        if not self._saves or (save := self._saves[-1]).is_followed:
            return
        if self._steps() > save.step:  # Report the step after it before a crash can lose that.
            save.is_followed = True
            self._on_save()
        elif save.data_pass is not None:
            save.next_batch = sample(arguments) if save.data_pass == self._data_pass() else None
            save.data_pass = None

    def is_ready(self) -> bool:
        """Return True if `take` has all saves."""
        return all(each.checksum.is_ready() for each in list(self._saves))

    def take(self) -> tuple[SeenSave, ...]:
        """Return the latest saves. Only the reporting thread calls this, because a file system may hang."""
        return tuple(each.seen() for each in list(self._saves) if each.checksum.is_ready())

    def _loads(self, *_: Any) -> None:
        self._has_loaded = True

    @fail_safe("saves")
    def _saves_state(
        self, names: tuple[str, str], is_alone: bool, arguments: tuple[Any, ...], keywords: Any
    ) -> AfterCall | None:
        if threading.current_thread().name == WRITING_THREAD:
            return None
        state, target, *_ = *arguments, *(keywords.get(name) for name in names[len(arguments) :])
        ended = self._begin(target) if self._process == os.getpid() and self._holds_weights(state) else None
        if is_alone and not _path(target):  # Tensors are also pickled through a buffer.
            return ended
        after = ExitStack()
        after.enter_context(self._guard.saving(is_alone))
        if ended is not None:
            after.callback(ended, None)
        return lambda _: after.close()

    @fail_safe("saves")
    def _saves_trainer(self, arguments: tuple[Any, ...], keywords: Any) -> AfterCall | None:
        target = arguments[1] if len(arguments) > 1 else keywords.get("filepath")
        return self._begin(target) if self._process == os.getpid() else None

    def _begin(self, target: object) -> AfterCall:
        is_training_thread = self._thread == threading.get_ident()
        checksum = Checksum(self._optimizer() if is_training_thread else None)
        save = _Save(self._steps(), checksum, _path(target), time.monotonic(), data_pass=self._data_pass())
        return partial(self._ended, save, id(sys.exc_info()[1]))

    @fail_safe("saves")
    def _ended(self, save: _Save, handled_error: int, _: object) -> None:
        if id(sys.exc_info()[1]) != handled_error:  # The call has raised one.
            return
        if self._saves and self._saves[-1].step == save.step:  # A checkpoint often has several files.
            previous = self._saves.pop()
            save.path = save.path or previous.path
            if save.began - previous.ended < SAME_SAVE_SECONDS:
                save.began = previous.began
        save.ended = time.monotonic()
        self._saves.append(save)
        self._on_save()

    def _holds_weights(self, state: object) -> bool:
        """Return True if a saved object has a module, or a value with the name or the shape of a parameter."""
        queue = deque[tuple[object, object]]([("", state)])
        for _ in range(SEARCHED_VALUES):
            if not queue:
                break
            key, value = queue.popleft()
            is_named = isinstance(key, str) and key.rpartition(".")[2] in self._names
            if isinstance(value, torch.nn.Module) or (
                is_named and not isinstance(value, (int, float, str, type(None)))
            ):
                return True
            if isinstance(value, torch.Tensor) and value.is_floating_point() and value.shape == self._shape:
                return True
            if isinstance(value, dict):
                queue.extend(islice(dict.items(value), SEARCHED_ITEMS))
            elif isinstance(value, (list, tuple)):
                queue.extend(("", item) for item in value[:SEARCHED_ITEMS])
        return False


def _path(target: object) -> str:
    """Return the absolute path of a file name, an open file or a storage writer, or "" if it has none."""
    for candidate in (target, getattr(target, "path", None), getattr(target, "name", None)):
        if isinstance(candidate, (str, os.PathLike)):
            path = os.fsdecode(candidate)
            return "" if ":/" in path else os.path.abspath(path)
    return ""
