"""SVG charts without JavaScript. Colours come from the page's stylesheet, and tooltips show the values.

Horizontal positions are percentages, so that a chart fits any screen without scaling its text. Vertical positions are
pixels. Labels go in the margins that the stylesheet reserves for each kind of chart.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup, escape

from paceline.diagnosis.reports.charts.axes import Scale
from paceline.diagnosis.reports.charts.downsampling import Point

# percent, pixels
WIDTH = 100
HEIGHT = 220
TOP = 8  # Pixels above the plot.
BOTTOM = 24  # Pixels below the plot.
BESIDE = 8  # Pixels between the plot and a label.
GAP = 0.1  # Percent of the width on each side of a column.
NEAR_THE_END = 97  # Tick labels beyond this percentage of the width are right-aligned.
STOPS = 120  # Tooltip columns per chart.
ROW = 25  # Row height of a bar chart, in pixels.
CELL = 20  # Row height of a heat map, in pixels.
THICK = 15  # Bar thickness, in pixels.
FEWEST_WHOLE = 1000  # From this many seconds on, times are shown without decimals.
Formatter = Callable[[float], str]


@dataclass(frozen=True)
class Line:
    """A curve with its points in time order. `style` is a CSS class.

    If `band` is True, the range from the minimum to the maximum is shaded as well.
    """

    name: str
    style: str
    points: Sequence[Point]
    band: bool = False


@dataclass(frozen=True)
class Bar:
    """A stacked horizontal bar. Each key of `parts` selects that segment's CSS class."""

    name: str
    parts: Mapping[str, float]
    value: str  # The label at the end of the bar.
    strong: bool = False
    style: str = ""  # A CSS class with the colour for parts that have none.


@dataclass(frozen=True)
class Cell:
    """One cell of a heat map. `shade` selects its CSS class, from 0 for the lightest."""

    column: int
    shade: int
    title: str


@dataclass(frozen=True)
class BandSegment:
    """One segment of a timeline band, in the unit of its axis. `part` selects its CSS class. `title` is its tooltip."""

    start: float
    end: float
    part: str
    title: str


@dataclass(frozen=True)
class Chart:
    """An SVG chart with its caption and legend."""

    caption: str
    svg: Markup
    legend: Sequence[tuple[str, str]] = ()  # (CSS class, name)


def lines(
    caption: str,
    across: Scale,
    up: Scale,
    curves: Sequence[Line],
    formatter: Formatter,
    unit: str = "s",
    restarts: Sequence[float] = (),
    mark_name: str = "restart",
    repeated: Sequence[tuple[float, float]] = (),
) -> Chart:
    """Return a line chart. `formatter` formats values for tooltips.

    `unit` is that of the x axis and of `restarts`, which the legend calls `mark_name`. Curves may share a name.
    The `repeated` stretches of that axis are shaded.
    """
    frame = _Frame(across, up, unit)
    stretched = f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" preserveAspectRatio="none" overflow="visible">'
    elements = [
        *frame.grid(),
        *(frame.repeated(*stretch) for stretch in repeated),
        *map(frame.restart, restarts),
        stretched,
        *(frame.band(c) for c in curves if c.band),
        *map(frame.curve, curves),
        "</svg>",
    ]
    names = list(dict.fromkeys((c.style, c.name) for c in curves))
    legend = names if len(names) > 1 else []
    legend += [("restart", mark_name)] if restarts else []
    legend += [("repeated", "repeated steps")] if repeated else []
    return of_elements(caption, "plot", HEIGHT, [*elements, *frame.stops(curves, formatter)], legend)


def band(
    caption: str, across: Scale, periods: Sequence[BandSegment], marks: Mapping[int, float], legend: Mapping[str, str]
) -> Chart:
    """Return a timeline chart with one row of periods, where later ones are drawn on top.

    Each of the `marks` links to the incident with its number.
    """
    elements = []
    for period in periods:
        left, right = (across.place(time) * WIDTH for time in (period.start, period.end))
        elements.append(_rect(left, CELL, right - left, CELL, f"p-{period.part}", period.title))
    for number, time in marks.items():
        x = across.place(time) * WIDTH
        elements.append(f'<line class="restart" x1="{x:.2f}%" x2="{x:.2f}%" y1="{CELL - 4}" y2="{2 * CELL}"/>')
        elements.append(f'<a href="#incident-{number:d}">{_text(x, CELL - 7, str(number), "", "middle")}</a>')
    for value, text in across.ticks:
        x = across.place(value) * WIDTH
        elements.append(_text(x, 2 * CELL + 16, text, "tick across", "end" if x > NEAR_THE_END else "middle"))
    return of_elements(caption, "plot", 2 * CELL + BOTTOM, elements, _of_parts(legend))


def rows(caption: str, bars: Sequence[Bar], formatter: Formatter, legend: Mapping[str, str] | None = None) -> Chart:
    """Return a chart of horizontal bars on a common scale. `legend` maps their parts to labels."""
    longest = max(sum(bar.parts.values()) for bar in bars)
    scale = WIDTH / (longest or 1.0)
    elements: list[str] = []
    for index, bar in enumerate(bars):
        top = index * ROW + (ROW - THICK) / 2
        left = 0.0
        text = "row strong" if bar.strong else "row"
        elements.append(_text(0, top + 12, bar.name, text, "end", -BESIDE))
        for part, value in bar.parts.items():
            width = value * scale
            elements.append(
                _rect(
                    left, top, width, THICK, f"p-{part} {bar.style}".strip(), f"{bar.name}: {part} {formatter(value)}"
                )
            )
            left += width
        elements.append(_text(left, top + 12, bar.value, text, "start", BESIDE))
    return of_elements(
        caption, "rows" if any(bar.name for bar in bars) else "bar", len(bars) * ROW, elements, _of_parts(legend or {})
    )


def columns(caption: str, across: Scale, up: Scale, heights: Mapping[int, Mapping[str, float]], width: int) -> Chart:
    """Return a histogram of stacked columns at integer positions, each `width` wide."""
    legend = {part: part for parts in heights.values() for part in parts}
    frame = _Frame(across, up)
    elements = [*frame.grid()]
    for at, parts in sorted(heights.items()):
        left = frame.x(at)
        right = frame.x(at + width)
        below = 0.0
        names = f"{at}" if width == 1 else f"{at} to {at + width - 1}"
        for part, value in parts.items():
            bottom = frame.y(below)
            below = below + value
            tooltip = f"{names}: {part} {value:g}"
            top = frame.y(below)
            elements.append(_rect(left + GAP, top, right - left - 2 * GAP, bottom - top, f"p-{part}", tooltip))
    return of_elements(caption, "plot", HEIGHT, elements, _of_parts(legend))


def heat_map(
    caption: str, cells: Mapping[str, Sequence[Cell]], count: int, ends: tuple[str, str], shades: Sequence[str]
) -> Chart:
    """Return named rows of `count` columns. `ends` labels the first and the last column, and `shades` the legend."""
    width = WIDTH / count
    elements = []
    for index, (name, row) in enumerate(cells.items()):
        top = index * CELL
        elements.append(_text(0, top + 13, name, "row", "end", -BESIDE))
        elements += [_rect(cell.column * width, top, width, CELL - 2, f"h{cell.shade}", cell.title) for cell in row]
    bottom = len(cells) * CELL
    elements += [_text(0, bottom + 14, ends[0], "tick", "start"), _text(WIDTH, bottom + 14, ends[1], "tick", "end")]
    return of_elements(caption, "heat", bottom + BOTTOM, elements, [(f"h{n}", label) for n, label in enumerate(shades)])


@dataclass(frozen=True)
class _Frame:
    """A pair of axes that maps values to chart coordinates."""

    across: Scale
    up: Scale
    unit: str = ""

    def x(self, value: float) -> float:
        return self.across.place(value) * WIDTH

    def y(self, value: float) -> float:
        return HEIGHT - BOTTOM - self.up.place(value) * (HEIGHT - TOP - BOTTOM)

    def grid(self) -> Iterator[str]:
        for value, text in self.up.ticks:
            y = self.y(value)
            yield f'<line class="grid" x2="{WIDTH}%" y1="{y:.1f}" y2="{y:.1f}"/>'
            yield _text(0, y + 4, text, "tick", "end", -BESIDE)
        for value, text in self.across.ticks:
            x = self.x(value)
            yield f'<line class="grid" x1="{x:.2f}%" x2="{x:.2f}%" y1="{HEIGHT - BOTTOM}" y2="{HEIGHT - BOTTOM + 4}"/>'
            yield _text(x, HEIGHT - BOTTOM + 18, text, "tick across", "end" if x > NEAR_THE_END else "middle")

    def restart(self, value: float) -> str:
        x = self.x(value)
        return f'<line class="restart" x1="{x:.2f}%" x2="{x:.2f}%" y1="{TOP}" y2="{HEIGHT - BOTTOM}"/>'

    def repeated(self, begin: float, end: float) -> str:
        x = self.x(begin)
        title = f"steps {begin + 1:,.0f} to {end:,.0f} were repeated"
        return _rect(x, TOP, self.x(end) - x, HEIGHT - TOP - BOTTOM, "repeated", title)

    def curve(self, line: Line) -> str:
        points = [(p.time, p.mean) for p in line.points]
        points = points * 2 if len(points) == 1 else points  # A zero-length line is drawn as a dot.
        return (
            f'<polyline class="line {line.style}" vector-effect="non-scaling-stroke" points="{self._points(points)}"/>'
        )

    def band(self, line: Line) -> str:
        upper = [(p.time, p.greatest) for p in line.points]
        lower = [(p.time, p.least) for p in reversed(line.points)]
        return f'<polygon class="band {line.style}" points="{self._points([*upper, *lower])}"/>'

    def stops(self, curves: Sequence[Line], formatter: Formatter) -> Iterator[str]:
        """Yield SVG rectangles that divide the chart into columns, each with a tooltip of the curves' values there."""
        seconds = (self.across.high - self.across.low) / STOPS
        for stop in range(STOPS):
            begin = self.across.low + stop * seconds
            labels = [t for c in curves if (t := _tooltip(c, begin, begin + seconds, formatter))]
            if labels:
                x = self.x(begin)
                ends = (
                    (math.ceil(begin), math.floor(begin + seconds))
                    if self.unit == "steps"
                    else (begin, begin + seconds)
                )
                title = "\n".join([f"{' to '.join(dict.fromkeys(map(_at, sorted(ends))))} {self.unit}", *labels])
                yield _rect(x, TOP, self.x(begin + seconds) - x, HEIGHT - TOP - BOTTOM, "stop", title)

    def _points(self, points: Iterable[tuple[float, float]]) -> str:
        return " ".join(f"{self.x(time):.2f},{self.y(value):.1f}" for time, value in points)


def _at(seconds: float) -> str:
    return f"{seconds:,.0f}" if seconds >= FEWEST_WHOLE else f"{seconds:.4g}"


def _tooltip(line: Line, begin: float, end: float, formatter: Formatter) -> str:
    first, after = (bisect_left(line.points, time, key=lambda p: p.time) for time in (begin, end))
    points = line.points[first:after]
    if not points:
        return ""
    mean = sum(p.mean for p in points) / len(points)
    return f"{line.name}: {formatter(mean)} (at most {formatter(max(p.greatest for p in points))})"


def of_elements(
    caption: str, kind: str, height: float, elements: Sequence[str], legend: Sequence[tuple[str, str]]
) -> Chart:
    """Return a chart of SVG elements whose text is escaped. `kind` is its CSS class."""
    head = f'<svg class="{kind}" height="{height:g}" overflow="visible" role="group" aria-label="{escape(caption)}">'
    return Chart(caption, Markup(f"{head}{''.join(elements)}</svg>"), legend)  # All text in the SVG is already escaped.


def _of_parts(names: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(f"p-{part}", name) for part, name in names.items()]


def _text(x: float, y: float, text: str, style: str, anchor: str, shift: int = 0) -> str:
    return f'<text class="{style}" x="{x:.2f}%" dx="{shift}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'


def _rect(x: float, y: float, width: float, height: float, style: str, title: str) -> str:
    geometry = f'x="{x:.2f}%" y="{y:.1f}" width="{max(0.0, width):.2f}%" height="{max(0.0, height):.1f}"'
    return f'<rect class="{escape(style)}" {geometry}><title>{escape(title)}</title></rect>'
