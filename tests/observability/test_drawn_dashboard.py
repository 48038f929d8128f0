"""A training to which things happen, as its dashboard shows it: each is seen without a click, soon, and then no more."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from charts.dashboards.queries import Presence
from paceline.reports.charts.downsampling import Point
from tests.cluster.conftest import wait_for
from tests.observability import browser, grafana, runs
from tests.observability.drawing import PICTURES, Page
from tests.observability.prometheus import configured, prometheus
from tests.observability.runs import Asked, Training, end

pytestmark = [pytest.mark.slow, pytest.mark.sweep, pytest.mark.timeout(900)]
SLOW_FROM, SLOW_UNTIL, STALLED_FROM, STALLED_UNTIL, NOT_FINITE, KILLED, ENDS = 20, 80, 95, 110, 120, 130, 148  # s
SOON = 15.0  # until something is seen, and until it is not any more
LATE = """(
    0.2 * (paceline.rank() == 1 and SLOW_FROM <= passed() < SLOW_UNTIL)
    + (STALLED_UNTIL - passed()) * (paceline.rank() == 0 and STALLED_FROM <= passed() < STALLED_UNTIL))"""
CLOCK = """
began = time.monotonic()
def passed():
    return time.monotonic() - began
"""
REPORTED = "paceline.report(loss=loss * (float('nan') if paceline.rank() == 0 and NOT_FINITE <= passed() < NOT_FINITE + 1 else 1))"


def told(text: str) -> str:
    """With the seconds in the place of their names."""
    for name in ("SLOW_FROM", "SLOW_UNTIL", "STALLED_FROM", "STALLED_UNTIL", "NOT_FINITE"):
        text = text.replace(name, str(globals()[name]))
    return text


@pytest.fixture(scope="module")
def page(debians: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    """The dashboard, at the end of all that."""
    folder = tmp_path_factory.mktemp("drawn")
    script = runs.script(runs.TOGETHER + CLOCK, told(LATE)).replace("paceline.report(loss=loss)", told(REPORTED))
    asked = Asked("happens", "Synchronous", more={"checkpoint": {"everySteps": 20}})
    with ExitStack() as stack:
        training = Training(folder / "run", asked, script, "--kill", f"worker-2@{KILLED}s")
        stack.callback(end, [training])
        wait_for(lambda: training.ready, "all workers to be ready")
        addresses = [urlsplit(url).netloc for url in training.metrics.values()]
        api = stack.enter_context(prometheus(folder, configured(folder, addresses)))
        training.go()
        begun = time.time()
        wait_for(lambda: time.time() > begun + ENDS, "everything to happen")
        viewer = grafana.opened(api, "training", begun, namespace=".*", training=asked.name)
        yield Page(viewer, time.time())


def at(points: list[Point], seconds: float) -> float:
    """The newest value by then."""
    return [point.mean for point in points if point.time <= seconds][-1]


@pytest.mark.parametrize("title", ["Lag of the top ten workers", "Lag by worker"])
def test_a_straggler_is_there_soon_and_gone_soon(page: Page, title: str) -> None:
    (lag,) = (points for name, points in page.curves(title).items() if name.endswith("1"))
    assert at(lag, SLOW_FROM - 2) < 0.03
    assert at(lag, SLOW_FROM + SOON) == pytest.approx(0.2, rel=0.3)
    assert at(lag, SLOW_UNTIL + SOON) < 0.03


def test_a_stall_is_a_flat_line(page: Page) -> None:
    steps = page.curves("Steps")["lowest"]
    assert at(steps, STALLED_UNTIL - 2) - at(steps, STALLED_FROM + 4) <= 1
    assert at(steps, STALLED_UNTIL + SOON) > at(steps, STALLED_UNTIL - 2) + 10


def test_a_loss_that_is_not_finite_and_a_new_process_are_marked(page: Page) -> None:
    marks = page.marks()
    assert marks["worker 0: the loss was not finite"] == pytest.approx(NOT_FINITE, abs=SOON)
    assert marks["worker 2 restarted"] == pytest.approx(KILLED, abs=SOON)


def test_no_open_panel_is_empty_but_those_that_say_why(page: Page) -> None:
    rows = [row for row in page.viewer.dashboard.rows if not row.collapsed]
    graphs = [it for row in rows for it in row.panels if it.kind in ("timeseries", "heatmap")]
    expected = {it.title for it in graphs if "Synchronous" not in it.presence.modes}
    assert {it.title for it in graphs if not page.curves(it.title)} == expected
    words = page.html()
    assert Presence.OPERATOR.otherwise not in words
    assert "<dd>Running</dd>" in words


@browser.NEEDED
def test_it_can_be_looked_at(page: Page, tmp_path: Path) -> None:
    picture = Path(PICTURES or tmp_path, "dashboard-training.png")
    page.picture(picture)
    assert picture.stat().st_size > 50_000
