"""Pure functions that merge per-process traces into Chrome's trace event format, which Perfetto also reads.

Each replica is one process in the file: workers show their steps and phases, and servers their updates. Arrows lead
from the end of a worker's send phase to each update that used its gradient. All times are microseconds since the first
event, on the clock of the control server.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby
from typing import Annotated, Any

from pydantic import Field

from paceline import __version__
from paceline.diagnosis.reports.status_answer import Answer, Clean, Count
from paceline_core.lifecycle.launch import Role

MAX_EVENTS = 1_000_000  # About 100 MB, which the viewers can still open.
Event = dict[str, Any]
LATEST = 1e11  # Unix time thousands of years ahead, but still within the range of datetime.
Time = Annotated[float, Field(ge=-LATEST, le=LATEST, allow_inf_nan=False)]
Push = tuple[Count, Count, Time]  # (worker, step, time at which its gradient had fully arrived)


class TraceAnswer(Answer):
    """A /trace response, with Unix times on the process's own clock."""

    replica: Clean
    offset: Time = 0.0  # Add this to convert a time to the control server's clock.
    spans: tuple[tuple[Clean, Time, Time, Count], ...] = ()  # phase, begin, end, step
    updates: tuple[tuple[Count, Time, Time, tuple[Push, ...]], ...] = ()  # version, begin, end
    cut: bool = False  # Older entries were dropped.

    @property
    def rank(self) -> tuple[bool, str, int]:
        """Return the sort key: servers first, then by index within each role."""
        return self.is_worker, self.replica.rpartition("-")[0], self.ordinal

    @property
    def is_worker(self) -> bool:
        """Return True if this is a worker's trace."""
        return self.replica.startswith(f"{Role.WORKER}-")

    @property
    def ordinal(self) -> int:
        """Return the replica's index within its role."""
        ordinal = self.replica.rpartition("-")[2]
        return int(ordinal) if re.fullmatch(r"[0-9]{1,9}", ordinal) else 0

    def newest(self, count: int) -> "TraceAnswer":
        """Return the trace with at most the newest `count` spans and `count` updates, keeping only complete steps."""
        if len(self.spans) <= count and len(self.updates) <= count:
            return self
        first = self.spans[-count][3] if len(self.spans) > count else 0
        spans = tuple(span for span in self.spans[-count:] if span[3] > first)
        return self.model_copy(update={"spans": spans, "updates": self.updates[-count:], "cut": True})

    def micros(self, time: float) -> int:
        """Convert a time on this process's clock to microseconds on the control server's clock."""
        return round((time + self.offset) * 1e6)


@dataclass(frozen=True)
class MergedTrace:
    """The merged trace of all processes."""

    events: Sequence[Event]
    about: Mapping[str, Any]
    processes: int
    arrows: int
    cut: bool  # Older events were dropped to fit the limit.
    crossed: int  # Arrows omitted because they would point back in time.

    def to_json(self) -> dict[str, Any]:
        """Return the contents of the trace file."""
        return {"traceEvents": self.events, "displayTimeUnit": "ms", "otherData": self.about}

    def summary(self) -> str:
        """Summarize what the trace contains and what was omitted."""
        parts = [f"{self.processes} processes", f"{len(self.events):,} events"]
        if self.arrows:
            parts.append(f"{self.arrows:,} arrows from push to update")
        if self.cut:
            parts.append("older events were dropped")
        if self.crossed:
            parts.append(f"{self.crossed:,} arrows omitted because of clock skew")
        return ", ".join(parts)


def timeline(traces: Sequence[TraceAnswer], name: str, most: int = MAX_EVENTS) -> MergedTrace:
    """Merge the traces into one timeline, keeping roughly the newest `most` events."""
    ordered = sorted(traces, key=lambda t: t.rank)
    times = sorted(time for trace in ordered for time in _times(trace))
    since = times[-most] if len(times) > most else min(times, default=0)
    merge = _Merge(since)
    for process, trace in enumerate(ordered, start=1):
        merge.name(process, trace)
        merge.steps(process, trace)
    for process, trace in enumerate(ordered, start=1):
        merge.updates(process, trace)
    begins = datetime.fromtimestamp(max(0.0, since / 1e6), UTC).isoformat(timespec="milliseconds")
    about = {"run": name, "begins": begins, "made by": f"paceline {__version__}"}
    cut = len(times) > most or any(trace.cut for trace in traces)
    return MergedTrace(merge.events, about, len(ordered), merge.arrows, cut, merge.crossed)


def _times(trace: TraceAnswer) -> Iterator[int]:
    """Yield the approximate time of each output event: one per span, one per update and two per push."""
    yield from (trace.micros(begin) for _, begin, _, _ in trace.spans)
    for _, begin, _, pushes in trace.updates:
        yield from [trace.micros(begin)] * (1 + 2 * len(pushes))


class _Merge:
    """A builder of trace events that drops those before `since`.

    Times are whole microseconds so that consecutive slices never overlap, because Perfetto drops overlapping ones. Each
    process has one thread whose ID is the process ID, because Perfetto merges threads with the same ID.
    """

    def __init__(self, since: int) -> None:
        self.events: list[Event] = []
        self.arrows = 0
        self.crossed = 0
        self._since = since
        self._sends: dict[tuple[int, int], tuple[int, int, int]] = {}  # worker, step -> process, begin, end

    def name(self, process: int, trace: TraceAnswer) -> None:
        """Add the metadata events that set the replica's name and sort position."""
        for kind, args in (
            ("process_name", {"name": trace.replica}),
            ("process_sort_index", {"sort_index": process}),
            ("thread_name", {"name": "steps" if trace.is_worker else "updates"}),
        ):
            self.events.append({"ph": "M", "name": kind, "pid": process, "tid": process, "args": args})

    def steps(self, process: int, trace: TraceAnswer) -> None:
        """Add a worker's steps, each with its phases nested in it."""
        for step, spans in groupby(trace.spans, key=lambda span: span[3]):
            phases = [(phase, trace.micros(begin), trace.micros(end)) for phase, begin, end, _ in spans]
            begin = phases[0][1]
            end = phases[-1][2]
            if begin < self._since:
                continue
            self._slice(process, f"step {step}", "step", begin, end, {"step": step})
            for phase, at, until in phases:
                self._slice(process, phase, "phase", at, until, {"step": step})
                if phase == "send":
                    self._sends[trace.ordinal, step] = process, at, until

    def updates(self, process: int, trace: TraceAnswer) -> None:
        """Add a server's updates, with an arrow from each push that they used."""
        for version, begin_, end_, pushes in trace.updates:
            begin = trace.micros(begin_)
            end = trace.micros(end_)
            if begin < self._since:
                continue
            arrivals = {f"worker-{w}": f"step {s}, arrived {begin_ - at:.6f} s earlier" for w, s, at in pushes}
            self._slice(process, f"update {version}", "update", begin, end, {"version": version, **arrivals})
            for worker, step, _ in pushes:
                self._arrow(worker, step, process, begin)

    def _slice(self, process: int, name: str, kind: str, begin: int, end: int, args: Event) -> None:
        self.events.append(
            {
                "ph": "X",
                "name": name,
                "cat": kind,
                "pid": process,
                "tid": process,
                "ts": begin - self._since,
                "dur": max(0, end - begin),
                "args": args,
            }
        )

    def _arrow(self, worker: int, step: int, process: int, at: int) -> None:
        sender, begin, end = self._sends.get((worker, step), (0, 0, 0))
        if not sender:
            return
        if at < begin:
            self.crossed += 1
            return
        self.arrows += 1
        # Start the arrow just before the end of the send, so that it binds to this slice and not to the next. An update
        # may begin before the worker knows that it has sent everything.
        leaves = max(begin, min(end - 1, at))
        arrow = {"name": "push", "cat": "push", "id": self.arrows}
        self.events += [
            {**arrow, "ph": "s", "pid": sender, "tid": sender, "ts": leaves - self._since},
            {**arrow, "ph": "f", "bp": "e", "pid": process, "tid": process, "ts": at - self._since},
        ]
