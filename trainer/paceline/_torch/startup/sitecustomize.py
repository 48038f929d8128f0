"""Hooks that run in a worker's Python before the script. They import Paceline only when the script needs it.

The garbage collector is paused while torch is imported, and the imported objects are frozen, so they are never scanned
again, even at exit. A process that only imports torch takes 1.2 s instead of 1.8 s (medians of 3, 2 CPUs). torch's
compiler is loaded only if the script uses it.

In a ring, the hooks let a plain DDP script run unchanged: torch's env:// rendezvous uses the coordinator's
authenticated store instead of an open port, and the steps of a DistributedDataParallel are measured.
"""

import gc
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

import paceline_deferred_compiler  # type: ignore[import-not-found]  # It is next to this file.

Run = Callable[[ModuleType], None]
TORCH = "torch"
DDP = "torch.nn.parallel.distributed"  # torch imports this itself, after its rendezvous module.


class _Finder(MetaPathFinder):
    """A finder that locates the given modules normally and wraps the execution of each in its own hook."""

    def __init__(self, ways: dict[str, Callable[[Run], Run]]) -> None:
        self._ways = ways

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        hook = self._ways.pop(name, None)
        if hook is None:
            return None
        if not self._ways:
            sys.meta_path.remove(self)
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module = hook(spec.loader.exec_module)  # type: ignore[method-assign,assignment]
        return spec


def _without_collecting(run: Run) -> Run:
    def exec_module(module: ModuleType) -> None:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            run(module)
            paceline_deferred_compiler.defer()
            gc.freeze()
        finally:
            if was_enabled:
                gc.enable()

    return exec_module


def _with_our_rendezvous(run: Run) -> Run:
    def exec_module(module: ModuleType) -> None:
        run(module)
        _measure(module.DistributedDataParallel)
        # Use sys.modules, because the attribute `torch.distributed.rendezvous` is a function.
        handlers = getattr(sys.modules["torch.distributed.rendezvous"], "_rendezvous_handlers", None)
        if handlers is None:
            print("paceline: this torch has no _rendezvous_handlers, so DDP scripts cannot join", file=sys.stderr)
        else:
            handlers["env"] = _rendezvous

    return exec_module


def _training() -> Any:
    import paceline

    return paceline._training()


def _rendezvous(url: str, timeout: Any = None, **_: Any) -> Iterator[tuple[Any, int, int]]:
    del url, timeout
    training = _training()
    yield training.torch_store(), training.launch.ordinal, training.launch.world_size
    raise RuntimeError("Unable to perform re-rendezvous using env:// method")  # torch's handler does the same.


def _measure(ddp_class: Any) -> None:
    original_init = ddp_class.__init__

    @wraps(original_init)
    def init(self: Any, *arguments: Any, **keywords: Any) -> None:
        original_init(self, *arguments, **keywords)
        if (training := _training()) is not None:
            training.backend.observe_ddp(self)

    ddp_class.__init__ = init


def _run_the_hidden_one() -> None:
    """Run the sitecustomize that this one shadows on the path, if there is one."""
    here = os.path.dirname(os.path.abspath(__file__))
    spec = PathFinder.find_spec("sitecustomize", [p for p in sys.path if os.path.abspath(p or os.curdir) != here])
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if os.environ.get("PACELINE_ROLE") == "worker":
    ways: dict[str, Callable[[Run], Run]] = {TORCH: _without_collecting}
    if "MASTER_ADDR" in os.environ and "TORCHELASTIC_RUN_ID" not in os.environ:  # torchrun has its own rendezvous.
        ways[DDP] = _with_our_rendezvous
    sys.meta_path.insert(0, _Finder(ways))
_run_the_hidden_one()
