"""The heat map of workers by steps, which shows who was slow and when."""

import statistics
from bisect import bisect_right

from paceline.diagnosis.reports import formatting
from paceline.diagnosis.reports.charts import svg_chart
from paceline.diagnosis.reports.charts.svg_chart import Cell
from paceline.diagnosis.reports.sections import MAX_ROWS, Facts, Section

# A cell gets one more shade at each of these multiples of the usual time.
SHADES = (1.1, 1.25, 1.5, 2.0, 3.0)
TEXT = (
    "Each worker's own work per step, without its waiting, compared with the usual time of the faster workers. A red "
    "row is a slow worker, a red column a slowdown of all, and scattered cells are uneven batches or pauses."
)
ALONE = "The work per step, compared with its usual time. Red cells are slow steps."


def section(facts: Facts) -> Section | None:
    """Return the heat map of the worst workers, or None if there are no steps by worker."""
    steps = facts.steps
    rows = {worker: points for worker, _ in facts.worst_first if (points := steps.own.points(worker))}
    if not rows:
        return None
    medians = sorted(statistics.median(point.mean for point in points) for points in rows.values())
    usual = medians[(len(medians) - 1) // 4] or 1.0
    width = int(steps.own.width)
    first = steps.first_step or 0
    cells: dict[str, list[Cell]] = {}
    for worker in sorted(list(rows)[:MAX_ROWS]):
        cells[f"worker-{worker}"] = row = []
        for point in rows[worker]:
            column = int(point.time // width)
            begin = first + column * width
            when = f"step {begin:,}" if width == 1 else f"steps {begin:,} to {begin + width - 1:,}"
            title = f"{when}: {formatting.duration(point.mean)}"
            row.append(Cell(column, bisect_right(SHADES, point.mean / usual), title))
    columns = 1 + max(cell.column for row in cells.values() for cell in row)
    legend = [f"about {formatting.duration(usual)}", *(f"{shade:g} times" for shade in SHADES)]
    ends = f"step {first:,}", f"{first + columns * width - 1:,}"
    chart = svg_chart.heat_map("By worker and step", cells, columns, ends, legend)
    note = f"The worst {MAX_ROWS} of {len(rows):,} workers are shown." if len(rows) > MAX_ROWS else ""
    return Section("Heat map", ALONE if facts.is_alone else TEXT, [chart], note=note)
