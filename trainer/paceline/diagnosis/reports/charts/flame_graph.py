"""A flame graph, with callers above the functions that they call."""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

from markupsafe import escape

from paceline.diagnosis.reports.charts import svg_chart
from paceline.diagnosis.reports.charts.svg_chart import CELL, WIDTH, Chart, Formatter

# The narrowest frame that is drawn, and that is labelled, in percent of the width.
DRAWN = 0.5
LABELLED = 4.0
OWN_CODE = re.compile(r":\d+\)$")  # Only the user's frames have a line number.
Stacks = Sequence[tuple[Sequence[str], float]]  # Frames, outermost first, and seconds.


def chart(caption: str, stacks: Stacks, style: str, formatter: Formatter) -> Chart:
    """Return a flame graph in which the user's own frames have the colour of the CSS class `style`."""
    total = sum(seconds for _, seconds in stacks) or 1.0
    elements = []
    rows = 0
    for name, depth, start, seconds in _frames(stacks, 0, 0.0):
        width = seconds / total * WIDTH
        if width < DRAWN:
            continue
        rows = max(rows, depth + 1)
        box = f'x="{start / total * WIDTH:.2f}%" y="{depth * CELL}" width="{width:.2f}%" height="{CELL}"'
        kind = style if OWN_CODE.search(name) else "library"
        title = escape(f"{name}: {formatter(seconds)}, {width:.0f}%")
        label = escape(name) if width >= LABELLED else ""
        # Unlike SVG text, an HTML label is shortened to fit at any width of the screen.
        elements.append(f'<foreignObject {box}><div class="{kind}" title="{title}">{label}</div></foreignObject>')
    return svg_chart.of_elements(caption, "flame", rows * CELL, elements, ())


def _frames(stacks: Stacks, depth: int, start: float) -> Iterator[tuple[str, int, float, float]]:
    """Yield each frame's name, depth, start and seconds, sorted by name so that a page refresh does not move them."""
    callees = defaultdict(list)
    for frames, seconds in stacks:
        if depth < len(frames):
            callees[frames[depth]].append((frames, seconds))
    for name, own in sorted(callees.items()):
        total = sum(seconds for _, seconds in own)
        yield name, depth, start, total
        yield from _frames(own, depth + 1, start)
        start += total
