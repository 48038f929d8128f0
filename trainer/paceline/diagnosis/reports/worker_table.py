"""The worker table of `paceline run` and `paceline top`, fitted to the available width."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table
from rich.text import Text

from paceline.diagnosis.reports import formatting
from paceline_core.reporting import palette
from paceline_core.status import Status, WorkerStatus

BAR = 16  # Width of the phase bar, in characters.
LETTERS = {phase: (phase[0], colour) for phase, colour in palette.PHASES.items()}  # phase -> (letter, colour)


@dataclass(frozen=True)
class TableColumn:
    """One table column. If the table is too wide, the column with the highest `rank` is dropped first."""

    title: str
    value: Callable[[WorkerStatus], str | Text]
    rank: int
    left: bool = False
    empty: Callable[[WorkerStatus], bool] = lambda _: False  # A column that is empty for every worker is omitted.


COLUMNS = (
    TableColumn("worker", lambda w: w.name, 0, left=True),
    TableColumn("step", lambda w: f"{w.step}/{w.total_steps}" if w.total_steps else str(w.step), 1),
    TableColumn("loss", lambda w: formatting.losses([w]), 2, empty=lambda w: not formatting.losses([w])),
    TableColumn("step time", lambda w: formatting.duration(w.step_seconds), 3),
    TableColumn("gradient latency", lambda w: formatting.duration(w.latency_seconds), 6),
    TableColumn("lag", lambda w: formatting.duration(w.lag_seconds), 4, empty=lambda w: w.lag_seconds is None),
    TableColumn("staleness", lambda w: formatting.number(w.staleness, 1), 7, empty=lambda w: not w.staleness),
    TableColumn("rejected", lambda w: str(w.rejected), 8, empty=lambda w: not w.rejected),
    TableColumn("phases of a step", lambda w: bar(w.phases), 5, left=True, empty=lambda w: not w.phases),
    TableColumn("note", formatting.note, 0, left=True, empty=lambda w: not formatting.note(w)),
)


def table(status: Status, width: int, workers: Sequence[WorkerStatus] | None = None, title: str = "") -> Table:
    """Return a table with one row per worker, by default for all in rank order. Columns that do not fit are dropped."""
    shown = status.workers if workers is None else workers
    columns = [c for c in COLUMNS if not all(c.empty(w) for w in status.workers)]
    while True:
        candidate = _table(columns, shown, title)
        if len(columns) <= 2 or _width(candidate) <= width:
            return candidate
        columns.remove(max(columns, key=lambda c: c.rank))


def bar(phases: Mapping[str, float]) -> Text:
    """Return a bar of coloured letters that shows each phase's share of a step."""
    text = Text()
    known = {phase: phases[phase] for phase in LETTERS if phases.get(phase)}
    total = sum(known.values())
    done = 0
    before = 0.0
    for phase, seconds in known.items():
        before += seconds
        until = round(BAR * before / total)
        letter, colour = LETTERS[phase]
        text.append(letter * (until - done), style=f"black on {colour}")
        done = until
    return text


def legend(workers: Sequence[WorkerStatus]) -> Text:
    """Return a legend of the letters that appear in these workers' bars."""
    letters = {letter for w in workers for letter in bar(w.phases).plain}
    present = [(phase, *style) for phase, style in LETTERS.items() if style[0] in letters]
    parts = [Text.assemble((letter, f"black on {colour}"), f" {phase}") for phase, letter, colour in present]
    return Text("  ").join(parts)


def _table(columns: Sequence[TableColumn], workers: Sequence[WorkerStatus], title: str) -> Table:
    result = Table(title=Text(title) if title else None, title_justify="left", expand=False)
    for column in columns:
        result.add_column(column.title, justify="left" if column.left else "right", no_wrap=column.title != "note")
    for worker in workers:
        values = (column.value(worker) for column in columns)
        result.add_row(*(Text(value) if isinstance(value, str) else value for value in values))
    return result


def _width(candidate: Table) -> int:
    console = Console(width=1000)
    return console.measure(candidate).maximum
