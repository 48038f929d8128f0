"""Keep a DataLoader's processes alive when SIGTERM goes to every process of the job, as under Slurm or systemd.

The worker needs at least one more batch before it can save, and torch raises an error in it as soon as one of these
processes is killed. They exit with the worker in any case.
"""

import multiprocessing
import multiprocessing.util
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any

from torch.utils.data import DataLoader

from paceline.training._torch.forkserver import add_preload


@contextmanager
def surviving_sigterm(loader: Any) -> Iterator[None]:
    """Make the processes that a loader starts in this context outlive SIGTERM, if this process handles that signal."""
    if not isinstance(loader, DataLoader) or not loader.num_workers or not callable(signal.getsignal(signal.SIGTERM)):
        yield
        return
    original = loader.worker_init_fn
    survive_sigterm(loader)
    try:
        yield
    finally:
        loader.worker_init_fn = original


def survive_sigterm(loader: DataLoader[Any]) -> None:
    """Make all processes that a loader starts from now on outlive SIGTERM."""
    if not loader.num_workers or isinstance(loader.worker_init_fn, _Initializer):
        return
    context = loader.multiprocessing_context or multiprocessing
    if context.get_start_method() == "forkserver":  # Its children exit when it does.
        add_preload("paceline.training.worker.forkserver_signals")
    loader.worker_init_fn = _Initializer(loader.worker_init_fn, _exit_flag(os.getpid()))


@dataclass(frozen=True)
class _Initializer:
    """A worker_init_fn that replaces torch's SIGTERM handler, and then calls the script's own function."""

    original: Callable[[int], None] | None
    parent_exits: Any

    def __call__(self, worker_id: int) -> None:
        signal.signal(signal.SIGTERM, self._handle)
        if self.original is not None:
            self.original(worker_id)

    def _handle(self, *_: object) -> None:
        if self.parent_exits.value:
            os._exit(0)


@cache
def _exit_flag(pid: int) -> Any:
    """Return a shared flag that is set just before multiprocessing terminates the children of process `pid` at exit."""
    del pid  # It keeps a forked process from using its parent's flag.
    flag = multiprocessing.RawValue("b", 0)
    multiprocessing.util.Finalize(None, setattr, (flag, "value", 1), exitpriority=0)
    return flag
