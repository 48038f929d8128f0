"""The dashboard's open panels show each incident in a training promptly, and clear after it."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from charts.dashboards.queries import Presence
from paceline.diagnosis.reports.charts.downsampling import Point
from tests.cluster.conftest import wait_for
from tests.observability import browser, grafana, runs
from tests.observability.drawing import PICTURES, Page
from tests.observability.prometheus import configured, prometheus
from tests.observability.runs import Asked, Training, end
from tests.support.script_edits import edited

pytestmark = [pytest.mark.slow, pytest.mark.sweep, pytest.mark.timeout(900)]
SLOW_FROM, SLOW_UNTIL, STALLED_FROM, STALLED_UNTIL, NOT_FINITE, KILLED, ENDS = 20, 80, 95, 110, 120, 130, 148  # s
SOON = 15.0  # until something is seen, and until it is not any more
LATE = """(
    0.2 * (paceline.rank() == 1 and SLOW_FROM <= passed() < SLOW_UNTIL)
    + (STALLED_UNTIL - passed()) * (paceline.rank() == 0 and STALLED_FROM <= passed() < STALLED_UNTIL))"""
DELAYS = f"""
class Slow(torch.nn.Module):
    def forward(self, x):
        time.sleep({LATE})
        return x
model.append(Slow())
"""
CLOCK = """
began = time.monotonic()
def passed():
    return time.monotonic() - began
"""
# A worker exports only the latest loss of each report's period.
REPORTED = "paceline.report(loss=loss * (float('nan') if paceline.rank() == 0 and NOT_FINITE <= passed() < NOT_FINITE + 3 else 1))"


def with_times(text: str) -> str:
    """Replace the names of the incident times with their values."""
    for name in ("SLOW_FROM", "SLOW_UNTIL", "STALLED_FROM", "STALLED_UNTIL", "NOT_FINITE"):
        text = text.replace(name, str(globals()[name]))
    return text


@pytest.fixture(scope="module")
def page(debians: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    """Run the training through all its incidents, and yield its dashboard."""
    folder = tmp_path_factory.mktemp("drawn")
    script = edited(
        runs.script(runs.TOGETHER + CLOCK + with_times(DELAYS)), {"paceline.report(loss=loss)": with_times(REPORTED)}
    )
    plan = Asked("happens", "Synchronous", more={"checkpoint": {"everySteps": 20}})
    with ExitStack() as stack:
        training = Training(folder / "run", plan, script, "--kill", f"worker-2@{KILLED}s")
        stack.callback(end, [training])
        wait_for(lambda: training.ready, "all workers to be ready")
        addresses = [urlsplit(url).netloc for url in training.metrics.values()]
        api = stack.enter_context(prometheus(folder, configured(folder, addresses)))
        training.go()
        begun = time.time()
        wait_for(lambda: time.time() > begun + ENDS, "everything to happen")
        yield Page(grafana.opened(api, "training", ENDS, begun + ENDS, training=plan.name, resolution="2s"))


def at(points: list[Point], seconds: float) -> float:
    """Return the latest value at this time."""
    return [point.mean for point in points if point.time <= seconds][-1]


def test_straggler_appears_and_clears_promptly(page: Page) -> None:
    lag = page.curves("Lag by worker")["worker 1"]
    assert at(lag, SLOW_FROM - 2) < 0.03
    assert at(lag, SLOW_FROM + SOON) == pytest.approx(0.2, rel=0.3)
    assert at(lag, SLOW_UNTIL + SOON) < 0.03


def test_stall_shows_as_a_flat_line(page: Page) -> None:
    steps = page.curves("Steps")["lowest"]
    assert at(steps, STALLED_UNTIL - 2) - at(steps, STALLED_FROM + 4) <= 1
    assert at(steps, STALLED_UNTIL + SOON) > at(steps, STALLED_UNTIL - 2) + 10


def test_non_finite_loss_and_restart_are_annotated(page: Page) -> None:
    marks = page.marks()
    assert marks["worker 0: the loss was not finite"] == pytest.approx(NOT_FINITE, abs=SOON)
    assert page.viewer.panel("Warnings").texts == ["LossNotFinite"]
    assert marks["worker 2 restarted"] == pytest.approx(KILLED, abs=SOON)


def test_only_inapplicable_panels_are_empty(page: Page) -> None:
    rows = [row for row in page.viewer.dashboard.rows if not row.collapsed]
    graphs = [panel for row in rows for panel in row.panels if panel.kind in ("timeseries", "heatmap")]
    healthy = [panel for panel in graphs if panel.presence is not Presence.TROUBLE]  # This training has had trouble.
    expected = {panel.title for panel in healthy if "Synchronous" not in panel.presence.modes}
    assert {panel.title for panel in graphs if not page.curves(panel.title)} == expected
    words = page.html()
    assert Presence.OPERATOR.otherwise not in words
    assert "<dd>Running</dd>" in words


@browser.NEEDED
def test_training_dashboard_renders(page: Page, tmp_path: Path) -> None:
    picture = Path(PICTURES or tmp_path, "dashboard-training.png")
    seconds = SLOW_UNTIL - 5  # The stall would dwarf the straggler in every graph.
    until = page.viewer.until - ENDS + seconds
    Page(grafana.opened(page.viewer.api, "training", seconds, until, resolution="2s")).picture(picture)
    assert picture.stat().st_size > 50_000
