"""Forward hooks that are left out when the user's module is copied, saved or compiled."""

import gc
import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from paceline._torch import compat

Hook = Callable[..., Any]
SKIP_FRAME_APIS = [
    f"torch._C._dynamo.eval_frame:{name}"
    for name in ("set_code_exec_strategy", "_FrameExecStrategy", "_FrameAction.SKIP")
]


class Hooks(OrderedDict[int, Any]):
    """A module's hooks. A copy is a plain OrderedDict without the keys in `own`."""

    def __init__(self, hooks: OrderedDict[int, Hook]) -> None:
        super().__init__(hooks)
        self.own: set[int] = set()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return OrderedDict((key, hook) for key, hook in self.items() if key not in self.own).__reduce_ex__(protocol)


def observe(module: torch.nn.Module, before: Hook, after: Hook) -> None:
    """Call `before` and `after` around the module's forward pass. `before` gets the keyword arguments too."""
    key = _register(module, "_forward_pre_hooks", never_compiled(before))
    flags = vars(module)["_forward_pre_hooks_with_kwargs"]
    if not isinstance(flags, Hooks):
        flags = vars(module)["_forward_pre_hooks_with_kwargs"] = Hooks(flags)
    flags[key] = True
    flags.own.add(key)
    _register(module, "_forward_hooks", never_compiled(after))


class FirstTrainedModule:
    """A search for the model: the first module with trainable parameters that is called with gradients enabled."""

    def __init__(self) -> None:
        self.found: torch.nn.Module | None = None
        self._handle = torch.nn.modules.module.register_module_forward_pre_hook(never_compiled(self._called))

    def stop(self) -> None:
        """Remove the hook, which runs for every module."""
        self._handle.remove()

    def _called(self, module: torch.nn.Module, _: Any) -> None:
        if torch.is_grad_enabled() and any(parameter.requires_grad for parameter in module.parameters()):
            self.found = module
            self.stop()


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

    def call(*arguments: Any) -> Any:
        return None if torch.compiler.is_compiling() else hook(*arguments)

    # torch.compiler.disable would fail for a hook that is traced with fullgraph=True.
    apis = [compat.optional(name, "forward and backward of compiled models are not timed") for name in SKIP_FRAME_APIS]
    if all(api is not None for api in apis):
        set_strategy, strategy, skip = apis
        set_strategy(call.__code__, strategy(skip, skip))
    return call


def _redirect_handles(old: OrderedDict[int, Hook], new: Hooks) -> None:
    """Point the script's hook handles, which refer to the old dict, at the new one."""
    for candidate in gc.get_objects():
        if type(candidate) is RemovableHandle and candidate.hooks_dict_ref() is old:
            candidate.hooks_dict_ref = weakref.ref(new)
