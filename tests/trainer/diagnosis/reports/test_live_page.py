"""The live page states only what is known about a training in an unusual state."""

import re
from collections import Counter
from collections.abc import ValuesView
from pathlib import Path
from typing import Any

import pytest

from paceline.cli import report_command
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.diagnosis.reports import live, status_answer
from paceline.diagnosis.reports.step_history import StepHistory
from paceline.training.control import status as documents
from paceline_core.diagnosis.attribution import Tally
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import DistributedTraining
from tests.support.run_builders import GOODPUT, a_result, a_run, a_status, a_worker
from tests.support.runs import manifest
from tests.support.trainer.messages import control_plane
from tests.support.trainer.report import Reader


def visible_text(found: dict[str, Any]) -> str:
    """Return the page's text without its style and script."""
    status = status_answer.read(found, "x")
    training = manifest(["python", "train.py"], found["strategy"], workers=len(status.workers))
    with StepHistory(len(status.workers)).drawn() as drawn:
        page = live.page(DistributedTraining.model_validate(training).spec, status, drawn, ())
    return Reader(page[page.index("<main>") : page.index("</main>")]).words


def workers(count: int, **given: Any) -> list[dict[str, Any]]:
    return [a_worker(w, **given) for w in range(count)]


STEPS_TO_COME: dict[str, Any] = {"step": 0, "step_seconds": None, "lag_seconds": None, "last_arrivals": 0, "loss": None}
NOTHING = {"seconds": 0.0, "productive": 0.0, "lost": {}}
ODD = {"worker": 0, "step": 1, "value": "nan"}


@pytest.mark.parametrize(
    ("found", "there", "gone"),
    [
        (
            a_status(workers(4, last_arrivals=4)),
            ["Running. At least 20 updates are needed to identify a straggler"],
            ["Nobody"],
        ),
        (a_status(workers(4, last_arrivals=5)), ["Running. Nobody makes the others wait."], []),
        (a_status(workers(1)), ["Running. A single worker never waits for others."], ["Stragglers"]),
        (
            a_status(workers(2, **STEPS_TO_COME), version=0, goodput=NOTHING),
            ["Running. No update yet.", "Available after the first update."],
            ["Not measured"],
        ),
        (a_status(updates_a_second=0.0), ["No update for", "updates per second 0"], ["Nobody", "left"]),
        (a_status(workers(3), strategy="StaleSynchronous"), ["are not identified in StaleSynchronous"], ["Nobody"]),
        (a_status(workers(3), strategy="LocalSteps"), ["are not identified in LocalSteps"], ["Nobody"]),
        (a_status(workers(3), strategy="Asynchronous"), ["Nobody makes the others wait (asynchronous"], []),
        (
            a_status(workers(2, loss=None, loss_not_finite=ODD), loss_not_finite=ODD),
            ["No loss was finite."],
            ["No loss was measured"],
        ),
        (
            a_status(workers(2, lag_seconds=None, last_arrivals=0, applied=7), strategy="Asynchronous"),
            ["330 0.5000 7 0"],
            [],
        ),
        (a_status([*workers(2), a_worker(2, away=True)]), ["workers 2 of 3", "Not connected: worker-2."], []),
        (a_status(workers(2, state="finished"), finished=True), ["Finishing.", "workers 2 of 2"], []),
    ],
    ids=lambda value: value[0] if isinstance(value, list) and value else "",
)
def test_live_page_states_only_known_facts(found: dict[str, Any], there: list[str], gone: list[str]) -> None:
    page_text = visible_text({"goodput": GOODPUT} | found)
    assert [text for text in there if text not in page_text] == [], page_text
    assert [text for text in gone if text in page_text] == [], page_text


def test_account_is_the_first_section_of_the_live_page_and_follows_the_reports_story(tmp_path: Path) -> None:
    entry = {"share": 0.98, "phase": "forward", "resource": "host", "function": "<lambda>", "line": "train.py:7"}
    status = a_status(account={"step_seconds": 0.5, "steps": 38, "entries": [entry], "notes": ["It uses float32."]})
    report, _ = report_command.page(a_run(tmp_path, result=a_result(status), status=status))
    assert re.findall("<h2>(.*)</h2>", report)[:2] == ["What happened", "Account of a step"]
    for text in (visible_text(status).partition("Loss")[0], Reader(report).words):
        assert "steps of 500.0 ms" in text
        assert "98% forward host <lambda>, from train.py:7 2% smaller entries It uses float32." in text
    assert "Account" not in visible_text(a_status())


def test_update_rate_is_zero_after_an_early_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr("paceline.diagnosis.reports.step_history.time.monotonic", lambda: now[0])
    history = StepHistory(2)
    history.updated(1, Tally())
    assert history.updates_a_second is None, "nobody can know it yet"
    now[0] += 60
    assert history.updates_a_second == 0


class Summed(Counter[int]):
    """A counter that records how often its values are read."""

    times = 0

    def values(self) -> ValuesView[int]:
        Summed.times += 1
        return super().values()


def test_status_does_not_sum_lags_per_worker() -> None:
    """Summing the lags again for each worker takes a second with 10,000 workers."""
    spec = DistributedTraining.model_validate(manifest(["python", "train.py"], workers=100)).spec
    launch = ProcessSettings(Role.SERVER, 0, "t", "0" * 32, spec, ())
    plane = control_plane(launch)
    plane.statistics.lags.recent.lag = Summed(dict.fromkeys(range(100), 1))
    assert {worker.lag_share for worker in documents.current(plane).workers} == {0.01}
    assert Summed.times < 10


FINDINGS = [
    {
        "cause": "compute",
        "workers": [1, 3],
        "node": "<b>n</b>",
        "cost": 0.3,
        "evidence": "it is slow",
        "advice": "Move.",
    },
    {"cause": "data", "workers": [], "node": None, "cost": 0.1, "evidence": "all wait for data", "advice": "Prefetch."},
]


def test_findings_lead_the_page_with_their_advice() -> None:
    text = visible_text(a_status(workers(4, last_arrivals=5), findings=FINDINGS))
    assert (
        "Running. worker-1 and worker-3 make the others wait (node <b>n</b>): it is slow; it costs 30% of the step "
        "time. Move. All wait for data; it costs 10% of the step time. Prefetch."
    ) in text
    assert "Nobody makes" not in text


def test_heat_map_shades_the_slow_steps_of_a_worker() -> None:
    history = StepHistory(2)
    for worker in range(2):
        seconds = [0.4 if worker == 1 and 1100 <= step < 1120 else 0.1 for step in range(1000, 1200)]
        rows = [
            ReportedStep(1000 + index, 0, 0.0, 0.0, 0.5, {"forward": own, "wait": 0.5 - own}, 0, True, "")
            for index, own in enumerate(seconds)
        ]
        history.report(worker, rows, {})
    training = DistributedTraining.model_validate(manifest(["python", "train.py"], "Synchronous", workers=2))
    with history.drawn() as drawn:
        page = live.page(training.spec, status_answer.read(a_status(workers(2)), "x"), drawn, ())
    cells = re.findall(r'<rect class="h(\d)"[^>]*><title>steps ([\d,]+) to', page)
    assert len(cells) == 2 * 50
    assert [cell for cell in cells if cell[0] != "0"] == [("5", f"{step:,}") for step in range(1100, 1120, 4)]
