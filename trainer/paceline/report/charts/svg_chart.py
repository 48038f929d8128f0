"""Charts as SVG without a script: colours come from the page's style, values are told where the pointer rests.

Across they are drawn in per cent, so that they fit any screen with letters of one size; upwards in pixels. Labels stand
in the margins that the page's style leaves for each kind.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup, escape

from paceline.report.charts.axes import Scale
from paceline.report.charts.downsampling import Point

WIDTH, HEIGHT = 100, 220  # per cent, pixels
TOP, BOTTOM, BESIDE = 8, 24, 8  # pixels above and below the plot, and between it and a label
GAP, NEAR_THE_END = 0.1, 97  # per cent: on each side of a column; from where a tick's label ends at it
STOPS = 120  # columns in which the pointer finds the values
ROW, THICK = 25, 15  # rows of bars: distance and thickness
FEWEST_WHOLE = 1000  # seconds, that are told without a fraction
Tell = Callable[[float], str]


@dataclass(frozen=True)
class Line:
    """A curve, in the order of time; `style` is a class of the page's style.

    `band` draws from the least to the greatest value as well.
    """

    name: str
    style: str
    points: Sequence[Point]
    band: bool = False


@dataclass(frozen=True)
class Bar:
    """A bar of parts one after the other, each with the class of its style."""

    name: str
    parts: Mapping[str, float]
    value: str  # at its end
    strong: bool = False


@dataclass(frozen=True)
class Chart:
    """A drawing with its caption and its legend."""

    caption: str
    svg: Markup
    legend: Sequence[tuple[str, str]] = ()  # class of the style, name


def lines(caption: str, across: Scale, up: Scale, curves: Sequence[Line], tell: Tell, unit: str = "s") -> Chart:
    """Curves over time, or over what else has this unit, with their axes."""
    frame = _Frame(across, up, unit)
    stretched = f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" preserveAspectRatio="none" overflow="visible">'
    drawn = [*frame.grid(), stretched, *(frame.band(c) for c in curves if c.band), *map(frame.curve, curves), "</svg>"]
    legend = [(c.style, c.name) for c in curves] if len(curves) > 1 else []
    return _chart(caption, "plot", HEIGHT, [*drawn, *frame.stops(curves, tell)], legend)


def rows(caption: str, bars: Sequence[Bar], tell: Tell, legend: Mapping[str, str] | None = None) -> Chart:
    """Bars below one another, on one scale; `legend` names the parts."""
    longest = max(sum(bar.parts.values()) for bar in bars)
    scale = WIDTH / (longest or 1.0)
    drawn: list[str] = []
    for index, bar in enumerate(bars):
        top, left = index * ROW + (ROW - THICK) / 2, 0.0
        text = "row strong" if bar.strong else "row"
        drawn.append(_text(0, top + 12, bar.name, text, "end", -BESIDE))
        for part, value in bar.parts.items():
            width = value * scale
            drawn.append(_rect(left, top, width, THICK, f"p-{part}", f"{bar.name}: {part} {tell(value)}"))
            left += width
        drawn.append(_text(left, top + 12, bar.value, text, "start", BESIDE))
    return _chart(
        caption, "rows" if any(bar.name for bar in bars) else "bar", len(bars) * ROW, drawn, _of_parts(legend or {})
    )


def columns(caption: str, across: Scale, up: Scale, heights: Mapping[int, Mapping[str, float]], width: int) -> Chart:
    """Columns of parts upon one another at whole numbers, each `width` wide."""
    parts_there = {part: part for parts in heights.values() for part in parts}
    frame = _Frame(across, up)
    drawn = [*frame.grid()]
    for at, parts in sorted(heights.items()):
        left, right, below = frame.x(at), frame.x(at + width), 0.0
        names = f"{at}" if width == 1 else f"{at} to {at + width - 1}"
        for part, value in parts.items():
            bottom, below = frame.y(below), below + value
            told = f"{names}: {part} {value:g}"
            top = frame.y(below)
            drawn.append(_rect(left + GAP, top, right - left - 2 * GAP, bottom - top, f"p-{part}", told))
    return _chart(caption, "plot", HEIGHT, drawn, _of_parts(parts_there))


@dataclass(frozen=True)
class _Frame:
    """Places values between the axes."""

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

    def curve(self, line: Line) -> str:
        places = [(p.time, p.mean) for p in line.points]
        places = places * 2 if len(places) == 1 else places  # a line to itself is a dot
        return (
            f'<polyline class="line {line.style}" vector-effect="non-scaling-stroke" points="{self._points(places)}"/>'
        )

    def band(self, line: Line) -> str:
        there = [(p.time, p.greatest) for p in line.points]
        back = [(p.time, p.least) for p in reversed(line.points)]
        return f'<polygon class="band {line.style}" points="{self._points([*there, *back])}"/>'

    def stops(self, curves: Sequence[Line], tell: Tell) -> Iterator[str]:
        """Columns that tell the values in them."""
        seconds = (self.across.high - self.across.low) / STOPS
        for stop in range(STOPS):
            begin = self.across.low + stop * seconds
            told = [t for c in curves if (t := _told(c, begin, begin + seconds, tell))]
            if told:
                x, title = self.x(begin), "\n".join([f"{_at(begin)} to {_at(begin + seconds)} {self.unit}", *told])
                yield _rect(x, TOP, self.x(begin + seconds) - x, HEIGHT - TOP - BOTTOM, "stop", title)

    def _points(self, places: Iterable[tuple[float, float]]) -> str:
        return " ".join(f"{self.x(time):.2f},{self.y(value):.1f}" for time, value in places)


def _at(seconds: float) -> str:
    return f"{seconds:,.0f}" if seconds >= FEWEST_WHOLE else f"{seconds:.4g}"


def _told(line: Line, begin: float, end: float, tell: Tell) -> str:
    first, after = (bisect_left(line.points, time, key=lambda p: p.time) for time in (begin, end))
    points = line.points[first:after]
    if not points:
        return ""
    mean = sum(p.mean for p in points) / len(points)
    return f"{line.name}: {tell(mean)} (at most {tell(max(p.greatest for p in points))})"


def _chart(caption: str, kind: str, height: float, drawn: Sequence[str], legend: Sequence[tuple[str, str]]) -> Chart:
    head = f'<svg class="{kind}" height="{height:g}" overflow="visible" role="img" aria-label="{escape(caption)}">'
    return Chart(caption, Markup(f"{head}{''.join(drawn)}</svg>"), legend)  # all texts in it are escaped


def _of_parts(names: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(f"p-{part}", name) for part, name in names.items()]


def _text(x: float, y: float, text: str, style: str, anchor: str, shift: int = 0) -> str:
    return f'<text class="{style}" x="{x:.2f}%" dx="{shift}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'


def _rect(x: float, y: float, width: float, height: float, style: str, title: str) -> str:
    place = f'x="{x:.2f}%" y="{y:.1f}" width="{max(0.0, width):.2f}%" height="{max(0.0, height):.1f}"'
    return f'<rect class="{escape(style)}" {place}><title>{escape(title)}</title></rect>'
