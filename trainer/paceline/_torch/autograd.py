"""Private APIs of the autograd engine, which report when a backward pass ends and what it computes."""

from collections.abc import Callable
from typing import Any

from paceline._torch import compat

QUEUE_CALLBACK = "torch.autograd:Variable._execution_engine.queue_callback"
CURRENT_NODE = "torch._C:_current_autograd_node"
GRAPH_TASK = "torch._C:_current_graph_task_id"
WILL_EXECUTE = "torch._C:_will_engine_execute_node"
FEATURE = "all-reduce"  # A script that clips gradients after backward() relies on their being averaged by then.


def can_time_backward() -> bool:
    """Return True if the end of a backward pass can be observed, and warn once if it cannot."""
    return all(compat.optional(name, "waits in DDP are not measured") for name in (QUEUE_CALLBACK, CURRENT_NODE))


def after_backward(callback: Callable[[], None]) -> None:
    """Call `callback` when the running backward pass ends."""
    compat.required(QUEUE_CALLBACK, FEATURE)(callback)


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
    seen = {root}
    pending = [root]
    while pending:
        node = pending.pop()
        if node is None:
            continue
        inputs = {function for function, _ in node.next_functions}
        pending += inputs - seen
        seen |= inputs
        try:
            if not inputs and not will_execute(node):
                return True
        except RuntimeError:  # torch raises this for a leaf that autograd.grad() computes.
            return True
    return False
