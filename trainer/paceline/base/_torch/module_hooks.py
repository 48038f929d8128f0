"""Forward hooks that are left out when the user's module is copied, saved or compiled."""

import copy
import gc
import weakref
from collections import OrderedDict
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, wraps
from types import CodeType
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from paceline.base._torch import compat
from paceline.base._torch.fail_safe import fail_safe

Hook = Callable[..., Any]
SCRIPT_MODULE = "torch.jit._recursive:create_script_module"
SKIP_FRAME_APIS = [
    f"torch._C._dynamo.eval_frame:{name}"
    for name in ("set_code_exec_strategy", "_FrameExecStrategy", "_FrameAction.SKIP", "_FrameAction.DEFAULT")
]
# Before torch 2.7, a frame can be skipped only without the functions that it calls.
OLD_SKIP_CODE = "torch._C:_dynamo.eval_frame.skip_code"
SET_EVAL_FRAME = "torch._C:_dynamo.eval_frame.set_eval_frame"


class Hooks(OrderedDict[int, Any]):
    """A module's dict of hooks, which hides Paceline's own hooks, whose keys are in `own`.

    A deep copy or pickle is a plain OrderedDict without them. The length leaves them out too, because
    torch.cuda.make_graphed_callables refuses a module that has hooks:
    https://github.com/pytorch/pytorch/blob/main/torch/cuda/graphs.py
    """

    def __init__(self, hooks: OrderedDict[int, Hook]) -> None:
        super().__init__(hooks)
        self.own: set[int] = set()

    def __len__(self) -> int:
        return len(self.keys() - self.own)

    def __bool__(self) -> bool:
        return len(self.keys()) > 0

    def copy(self) -> Any:
        """Return a copy that includes Paceline's hooks, for a script that saves the hooks and restores them later."""
        copied = Hooks(self)
        copied.own = self.own
        return copied

    def __reduce_ex__(self, protocol: Any) -> Any:
        return OrderedDict((key, hook) for key, hook in self.items() if key not in self.own).__reduce_ex__(protocol)


@fail_safe("forward passes")
def observe(module: torch.nn.Module, before: Hook, after: Hook) -> None:
    """Call `before` and `after` around the module's forward pass. `before` gets the keyword arguments too."""
    _hide_from_torchscript()
    key = _register(module, "_forward_pre_hooks", never_compiled(before))
    flags = vars(module)["_forward_pre_hooks_with_kwargs"]
    if not isinstance(flags, Hooks):
        flags = vars(module)["_forward_pre_hooks_with_kwargs"] = Hooks(flags)
    flags[key] = True
    flags.own.add(key)
    _register(module, "_forward_hooks", never_compiled(after))


def _register(module: torch.nn.Module, table: str, hook: Hook) -> int:
    attributes = vars(module)  # A compiled module forwards getattr and setattr to the module that it wraps.
    hooks = original = attributes[table]
    if not isinstance(hooks, Hooks):
        hooks = attributes[table] = Hooks(original)
        if original:
            _redirect_handles(original, hooks)
    handle = RemovableHandle(hooks)
    hooks[handle.id] = hook
    hooks.own.add(handle.id)
    return handle.id


def never_compiled(hook: Hook) -> Hook:
    """Wrap a hook so that torch.compile neither compiles it nor breaks the graph. Inside a graph it does nothing."""

    hook = outside_compiler(hook)

    def call(*arguments: Any) -> Any:
        return None if compat.is_compiling() else hook(*arguments)

    skip_frames(call)  # torch.compiler.disable would fail for a hook that is traced with fullgraph=True.
    return call


@fail_safe("compiled models")
def skip_frames(function: Hook, recursively: bool = True) -> None:
    """Keep torch.compile from compiling a function, and by default all that it calls, when it runs between graphs.

    An old torch skips only the function itself, so pass what it calls through `outside_compiler`.
    """
    _skip_code(function.__code__, recursively)


def outside_compiler(function: Hook) -> Hook:
    """Wrap a function to run with torch.compile turned off. Only an old torch needs that; see `skip_frames`."""
    if not _skips_single_frames():
        return function
    set_eval_frame = compat.find(SET_EVAL_FRAME)

    def call(*arguments: Any) -> Any:
        previous = set_eval_frame(None)
        try:
            return function(*arguments)
        finally:
            set_eval_frame(previous)

    skip_frames(call)
    return call


def _skips_single_frames() -> bool:
    return compat.find(SKIP_FRAME_APIS[0]) is None and compat.find(OLD_SKIP_CODE) is not None


@cache  # Hooks that are wrapped in every step share their code.
def _skip_code(code: CodeType, recursively: bool) -> None:
    if _skips_single_frames():
        compat.find(OLD_SKIP_CODE)(code)
        return
    apis = [compat.optional(name, "forward and backward of compiled models are not timed") for name in SKIP_FRAME_APIS]
    if all(api is not None for api in apis):
        set_strategy, strategy, skip, default = apis
        set_strategy(code, strategy(skip, skip if recursively else default))


@cache
def _hide_from_torchscript() -> None:
    """Patch torch.jit.script to ignore Paceline's hooks. It would otherwise try to compile every hook of a module."""
    original = compat.optional(SCRIPT_MODULE, "torch.jit.script may fail on a model that is measured")
    if original is None:
        return

    @wraps(original)
    def create_script_module(module: Any, *arguments: Any, **keywords: Any) -> Any:
        with ExitStack() as stack:
            for attributes in map(vars, module.modules() if isinstance(module, torch.nn.Module) else ()):
                tables = {name: table for name, table in attributes.items() if isinstance(table, Hooks)}
                stack.callback(attributes.update, tables)
                attributes.update({name: copy.copy(table) for name, table in tables.items()})
            return original(module, *arguments, **keywords)

    torch.jit._recursive.create_script_module = create_script_module  # type: ignore[assignment]


def _redirect_handles(old: OrderedDict[int, Hook], new: Hooks) -> None:
    """Point the script's hook handles, which refer to the old dict, at the new one."""
    for candidate in gc.get_objects():
        if type(candidate) is RemovableHandle and candidate.hooks_dict_ref() is old:
            candidate.hooks_dict_ref = weakref.ref(new)
