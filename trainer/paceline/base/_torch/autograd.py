"""Private APIs of the autograd engine, which report when a backward pass ends and what it computes."""

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from paceline.base._torch import compat
from paceline.base._torch.module_hooks import never_compiled

QUEUE_CALLBACK = "torch.autograd:Variable._execution_engine.queue_callback"
CURRENT_NODE = "torch._C:_current_autograd_node"
GRAPH_TASK = "torch._C:_current_graph_task_id"
WILL_EXECUTE = "torch._C:_will_engine_execute_node"
COMPILED = "torch._dynamo.compiled_autograd:compiled_autograd_enabled"
COMPILED_MODULE, COMPILED_FLAG = COMPILED.split(":")
FEATURE = "all-reduce"  # A script that clips gradients after backward() relies on their being averaged by then.


def can_time_backward() -> bool:
    """Return True if the end of a backward pass can be observed, and warn once if it cannot."""
    return all(compat.optional(name, "waits in DDP are not measured") for name in (QUEUE_CALLBACK, CURRENT_NODE))


def after_backward(callback: Callable[[], None]) -> None:
    """Call `callback` when the running backward pass ends."""
    compat.required(QUEUE_CALLBACK, FEATURE)(callback)


class ComputedHook:
    """A caller of `callback` at the end of each backward pass that is announced to it, unless that pass is compiled."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = never_compiled(callback)
        self._prehook = never_compiled(self._started)
        self._handle: Any = None

    def expect(self, roots: Sequence[Any]) -> None:
        """Announce the next backward pass, which starts from these tensors."""
        flags = sys.modules.get(COMPILED_MODULE)
        if flags and compat.attribute(flags, COMPILED_FLAG, "compiled backward passes are not recognized", False):
            return
        for root in roots:
            if (node := getattr(root, "grad_fn", None)) is not None:
                self._handle = node.register_prehook(self._prehook)
                return

    def _started(self, _: Any) -> None:
        self._handle.remove()
        after_backward(self._callback)


def current_node() -> Any:
    """Return the node that is being executed, or None outside a backward pass."""
    return compat.required(CURRENT_NODE, FEATURE)()


def is_in_backward() -> bool:
    """Return True if the calling thread runs a backward pass."""
    task = compat.optional(GRAPH_TASK, "a device's waits within backward passes are not measured")
    return task is not None and task() != -1


def is_partial_backward(root: Any) -> bool:
    """Return True if the running pass skips leaves of the graph below `root`, as torch.autograd.grad does."""
    will_execute = compat.required(WILL_EXECUTE, FEATURE)
    for node in _nodes([root]):
        try:
            if not node.next_functions and not will_execute(node):
                return True
        except RuntimeError:  # torch raises this for a leaf that autograd.grad() computes.
            return True
    return False


def multiplies_in_float32(outputs: Sequence[Any]) -> bool:
    """Return True if the autograd graph of these tensors has matrix multiplications and nothing in half precision."""
    nodes = list(_nodes([getattr(output, "grad_fn", None) for output in outputs]))
    types = {each.dtype for node in nodes for each in getattr(node, "_input_metadata", ())}
    names = {node.name() for node in nodes}
    is_visible = "CompiledFunctionBackward" not in names and not names.isdisjoint(("MmBackward0", "AddmmBackward0"))
    if is_visible and not types:
        compat.warn_missing("autograd.graph.Node._input_metadata", "there is no advice on mixed precision")
    return is_visible and torch.float32 in types and types.isdisjoint((torch.float16, torch.bfloat16))


def _nodes(pending: list[Any]) -> Iterator[Any]:
    seen = set(pending)
    while pending:
        if (node := pending.pop()) is not None:
            yield node
            inputs = {function for function, _ in node.next_functions}
            pending += inputs - seen
            seen |= inputs
