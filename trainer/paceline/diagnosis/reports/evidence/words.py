"""Format the parts of the evidence, in the same way for the terminal and the report."""

from collections.abc import Iterator, Sequence

from paceline.base.terminal.text import size_text
from paceline_core.diagnosis.evidence import Graph, Operation, Parameter, PeriodMeans, Resources

NAMED = 3  # Parameters in a sentence.
# The fields of `Resources`, with their labels.
MEMORY = {"memory": "memory", "loader_memory": "the loaders' memory", "device_memory": "peak GPU memory"}
COUNTS = {"processes": "child processes", "threads": "threads", "files": "open files"}
PHASES = {
    "data": "data loading",
    "between": "work between steps",
    "forward": "the forward pass",
    "backward": "the backward pass",
    "update": "the optimizer",
    "collection": "garbage collection",
    "link": "sending and receiving",
    "wait": "waiting for other workers",
}


def size(value: float | str | None) -> str:
    """Format a root mean square. A dash stands for one that was not measured."""
    return "-" if value is None else value if isinstance(value, str) else f"{value:.3g}"


def listed(names: Sequence[str], count: int) -> str:
    """Name the first few of `count` things."""
    shown = list(names[:NAMED])
    *others, last = [*shown, f"{count - len(shown):,} more"] if count > len(shown) else shown or ["nothing"]
    return f"{', '.join(others)} and {last}" if others else last


def parameters(rows: Sequence[Parameter]) -> str:
    """Name the first few of these parameters."""
    return listed([row.name for row in rows], min(NAMED, len(rows)) + sum(row.count for row in rows[NAMED:]))


def steps(period: PeriodMeans, first_step: int) -> str:
    """Name a period's steps."""
    first, last = (f"{first_step + step:,}" for step in (period.first_step, period.last_step))
    return f"step {first}" if first == last else f"steps {first} to {last}"


def after(step: int, first_step: int) -> str:
    """Name the moment after a number of steps."""
    return f"after step {first_step + step:,}" if step else "before the first step"


def issued(step: int, first_step: int) -> str:
    """Name the moment of a collective's call. On a GPU, the steps before it may only have been queued."""
    return f"with step {first_step + step:,} issued" if step else after(step, first_step)


def operation(each: Operation) -> str:
    """Name an operation with its result."""
    return f"{each.name} {each.shape}".rstrip()


def leaves(graph: Graph) -> str:
    """Name the largest leaves of a graph that are no parameters."""
    return listed([f"{leaf.shape} of {size_text(leaf.nbytes)}" for leaf in graph.leaves], graph.leaf_count)


def resources(first: Resources, last: Resources) -> Iterator[tuple[str, int, int, str, str]]:
    """Yield the label of each resource that was measured, its first and last value, and both as text."""
    for name, label in (MEMORY | COUNTS).items():
        before, now = getattr(first, name), getattr(last, name)
        if before is not None and now is not None and (before or now or name in COUNTS):
            formatted = size_text if name in MEMORY else "{:,}".format
            yield label, before, now, formatted(before), formatted(now)
