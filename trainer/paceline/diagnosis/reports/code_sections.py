"""The sections on a run's code: its most costly lines, its flame graphs, and the lines that grew between two runs."""

from collections.abc import Iterator

from paceline.diagnosis.reports import formatting
from paceline.diagnosis.reports.charts import flame_graph
from paceline.diagnosis.reports.code_profile import CodeView, SampledLine
from paceline.diagnosis.reports.comparison import ComparedRun
from paceline.diagnosis.reports.sections import Facts, Section, colour_of

ROWS = 10
GROWTH = 0.02  # The share of a step below which a difference is taken for noise.
UNLISTED = "-"
NOTE = "A line's time includes its library calls and its waits for other workers, but not your other functions."
DASH = " A dash means that the line is not among the most costly ones there."
PARTS = {
    "data": "loading data",
    "between": "between steps",
    "collection": "collecting garbage",
    "wait": "waiting",
    "device": "while the GPU works",
}


def costly_lines(facts: Facts) -> Section | None:
    """Return the table of the most costly lines, with a slow worker beside the others, or None without samples."""
    if not facts.code:
        return None
    first, *others = facts.code
    beside = [{line.location: line for line in view.lines} for view in others]
    rows = [
        (
            _describe(line),
            f"{line.seconds / (first.step_seconds or 1.0):.0%}",
            _time(line),
            *(_time(lines.get(line.location)) for lines in beside),
        )
        for line in first.lines[:ROWS]
    ]
    head = ("line", "share", *(_name(view, facts) for view in facts.code))
    text = "Time per step over the whole run, estimated from sampled stacks."
    return Section("Most costly lines", text, head=head, rows=rows, note=NOTE + DASH * len(others), style="code")


def flame_graphs(facts: Facts) -> Section | None:
    """Return a flame graph for each view, or None without samples."""
    charts = [
        flame_graph.chart(
            f"A step of {_name(view, facts)}: {formatting.duration(view.step_seconds)}",
            [(stack.frames, stack.seconds) for stack in view.stacks],
            "mean" if view.worker is None else colour_of(view.worker, facts),
            formatting.duration,
        )
        for view in facts.code
    ]
    text = "Each function is below its caller, and as wide as its share of a step. Libraries are pale."
    return Section("Flame graph", text, charts, style="beside") if charts else None


def grown_lines(first: ComparedRun, run: ComparedRun) -> Section | None:
    """Return the lines that take longer in `run` than in `first`, or None if neither has samples."""
    title = f"Lines that grew from {first.letter} to {run.letter}"
    if missing := [each.letter for each in (first, run) if not each.facts.code]:
        return Section(title, f"Not known: {missing[0]} has no sampled stacks.") if len(missing) == 1 else None
    after = run.facts.code[0]
    changes = [(new.seconds - (old.seconds if old else 0), old, new) for old, new in _pairs(first.facts.code[0], after)]
    rows = [
        (_describe(new), _time(old), _time(new), f"+{formatting.duration(growth)}")
        for growth, old, new in sorted(changes, key=lambda change: -change[0])[:ROWS]
        if growth > GROWTH * after.step_seconds
    ]
    if not rows:
        return Section(title, f"No line grew by more than {GROWTH:.0%} of a step.")
    whose = " and of ".join(f"{_name(each.facts.code[0], each.facts)} in {each.letter}" for each in (first, run))
    head = ("line", first.letter, run.letter, "growth")
    return Section(title, f"Time per step of {whose}.", head=head, rows=rows, note=NOTE + DASH, style="code")


def _pairs(before: CodeView, after: CodeView) -> Iterator[tuple[SampledLine | None, SampledLine]]:
    """Pair each line in `after` with the same line in `before`, or with None.

    A line that an edit has moved is recognized by its function and its call.
    """
    earlier = {(line.location, line.call): line for line in before.lines}
    unmoved = [(earlier.pop((line.location, line.call), None), line) for line in after.lines]
    left = list(earlier.values())
    moved: list[tuple[SampledLine | None, SampledLine]] = []
    for old, new in unmoved:
        if old is None and (same := next((line for line in left if _role(line) == _role(new)), None)):
            left.remove(same)
            moved.append((same, new))
        else:
            moved.append((old, new))
    for old, new in moved:  # A line with several calls may have another main one in each run.
        yield old or next((line for line in left if line.location == new.location), None), new


def _role(line: SampledLine) -> tuple[str, str, str]:
    return line.location.file, line.location.function, line.call


def _describe(line: SampledLine) -> str:
    details = ", ".join(filter(None, (line.call, PARTS.get(line.part))))
    return f"{line.location} ({details})" if details else str(line.location)


def _time(line: SampledLine | None) -> str:
    return formatting.duration(line.seconds) if line else UNLISTED


def _name(view: CodeView, facts: Facts) -> str:
    if view.worker is not None:
        return f"worker-{view.worker}"
    return "the others" if len(facts.code) > 1 else "the worker" if facts.is_alone else "all workers"
