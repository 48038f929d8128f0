"""The loss and the learning rate in the status, the metrics and the pages, and their curves across restarts."""

import json
import math
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import pytest
from msgspec import structs
from prometheus_client import generate_latest
from rich.console import Console

from paceline.cli import report_command, top, web
from paceline.diagnosis.analysis import loss_metrics, step_log
from paceline.diagnosis.analysis.step_log import StepLog
from paceline.diagnosis.observe.analysis import JobAnalysis
from paceline.diagnosis.observe.rank_logs import LogEntry, LogName, LogWriter
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.records.reported_step import OptimizerStep
from paceline.diagnosis.reports import loss_curves, steps_csv
from paceline.diagnosis.reports.loss_curves import LossRecorder
from paceline.diagnosis.reports.sources.run_folders import ObservedRun
from paceline.diagnosis.reports.story import run_story
from paceline.diagnosis.reports.watch_page import WatchPage
from paceline.diagnosis.telemetry import metrics
from paceline.launch.command.measured_job import MeasuredJob
from paceline.launch.local import display
from paceline.launch.ranks.pod_logs import Group, RankRecord
from paceline.training.control import status as documents
from paceline_core.errors import SpecError
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import Level, TrainingSpec
from paceline_core.status import Status
from paceline_operator.inputs.training_answer import TrainingProgress
from tests.support.run_builders import BEGAN, a_result, a_run, a_status
from tests.support.runs import command_manifest, manifest
from tests.support.trainer.messages import control_plane, reported_step
from tests.support.trainer.report import Reader

OBSERVER = "a" * 8
MARK = '<line class="restart"'


def gan_steps(count, since=0, loss=0.5, first=0, **fields):
    """Return steps of 1 s after the step `first`, with two optimizers. The second one's loss is 2."""
    optimizers = OptimizerStep(1, loss, 0.001), OptimizerStep(2, 2.0, 0.004)
    usual = {"wall": 1.0, "phases": {"forward": 1.0}, "optimizers": optimizers} | fields
    return [
        reported_step(step=first + n, version=first + n, time=BEGAN + since + n, **usual) for n in range(1, count + 1)
    ]


def write_log(folder, rows):
    folder.mkdir(exist_ok=True)
    log = StepLog(str(folder))
    log.write(0, rows)
    log.close()


def launch_of(document, **fields):
    spec = TrainingSpec.model_validate(document["spec"])
    return ProcessSettings(Role.COORDINATOR, 0, "test", "0" * 32, spec, ("127.0.0.1:1",), **fields)


def highest(curves, worker=None):
    return max(point.greatest for point in curves.points("loss", 1, worker))


def test_thinning_keeps_a_spike_and_its_worker():
    recorder = LossRecorder()
    for step in range(20_000):  # Every fiftieth, so that the bins widen as often as for a million steps.
        recorder.add(step % 2, 1 + 50 * step, {1: 90.0 if step == 101 else 1.0}, {})
    curves = loss_curves.joined(recorder.curves(), recorder.curves())
    assert max(len(curve.points) for curve in curves.curves) <= loss_curves.BINS
    assert [highest(curves, worker) for worker in (None, 0, 1)] == [90, 1, 90]


def test_many_workers_share_one_curve(tmp_path):
    run = a_run(tmp_path)
    recorder = LossRecorder()
    for worker in range(1000):
        recorder.add(worker, 1, {1: float(worker)}, {})
    assert len(recorder.curves().curves) <= 1 + loss_curves.MAX_WORKERS
    (tmp_path / loss_curves.FILE).write_text(json.dumps(recorder.curves().to_json()))
    assert "all workers: 499.5 (at most 999)" in report_command.page(run)[0]


@pytest.mark.parametrize(
    ("first", "is_known", "means", "repeated", "discarded"),
    [
        (4, True, [2, 2, 2, 2, 1, 1, 1], (), 0),
        (2, True, [2, 2, 1, 1, 1], ((2, 4),), 2),
        (0, True, [1, 1, 1], ((0, 4),), 4),
        (0, False, [2, 2, 2, 2, 1, 1, 1], (), 0),
    ],
    ids=["resumes", "repeats steps", "starts over", "unknown"],
)
def test_later_attempt_replaces_the_steps_that_it_repeats(first, is_known, means, repeated, discarded):
    earlier, later = LossRecorder(), LossRecorder()
    for step in range(1, 5):
        earlier.add(0, step, {1: 2.0}, {})
    for step in range(first + 1, first + 4):
        later.add(0, step, {1: 1.0}, {})
    curves = loss_curves.joined(earlier.curves(), structs.replace(later.curves(), has_own_steps=is_known))
    assert [(point.time, point.mean) for point in curves.points("loss")] == list(enumerate(means, 1))
    assert (curves.repeated, sum(map(len, curves.discarded)), curves.has_own_steps) == (repeated, discarded, is_known)


def test_reported_loss_wins_in_the_step_log(tmp_path):
    first, second = gan_steps(2, reports_loss=True)
    write_log(tmp_path, [replace(first, loss=7.0), second])
    columns = ("loss", "learning_rate", "loss_2", "learning_rate_2", "loss_3")
    rows = [[row[column] for column in columns] for row in steps_csv.rows(tmp_path)]
    assert rows == [["7.0", "0.001", "2.0", "0.004", ""], ["", "0.001", "2.0", "0.004", ""]]


@pytest.mark.parametrize(
    ("losses", "text"),
    [
        ([math.nan], "No loss was finite."),
        ([1.0, math.inf], "Not drawn: 1 non-finite value."),
        ([None], "No loss was m"),
    ],
)
def test_report_says_what_it_cannot_draw(tmp_path, losses, text):
    run = a_run(tmp_path)
    write_log(tmp_path, [reported_step(time=BEGAN, optimizers=(OptimizerStep(1, loss, 0.1),)) for loss in losses])
    assert text in Reader(report_command.page(run)[0]).words


@pytest.mark.parametrize(
    "document",
    [{"seconds": "x"}, {"curves": [{"quantity": "loss", "optimizer": 1, "worker": 0, "points": [[1e300] * 4]}]}],
)
def test_damaged_curves_are_refused_by_name(tmp_path, document):
    with pytest.raises(SpecError, match=r"loss\.json: cannot be read"):
        report_command.page(a_run(tmp_path, loss=document))


def test_local_report_continues_across_restarts_and_marks_them(tmp_path):
    started = datetime.fromtimestamp(BEGAN, UTC).isoformat()
    restarts = [{"alone": False, "seconds": 11}, {"alone": True, "seconds": 25}]
    run = a_run(tmp_path, result=a_result(a_status(), restarts=restarts, started=started), status=a_status())
    write_log(tmp_path / "attempt-1", gan_steps(10, loss=9.0))
    write_log(tmp_path, gan_steps(10, since=20, first=10))
    told = run_story.read(run.folder, run.name, run.result())
    losses = report_command.facts_of(run.snapshot(), run.result(), run.training(), run, told).losses
    assert (highest(losses), losses.restarts, losses.end) == (9, (10, 15), 20)
    story, _, sections = report_command.page(run)[0].partition("<h2>Loss</h2>")
    assert (story.count(MARK), sections.count(MARK)) == (2 * 3, 2 * 3)


def test_local_live_page_continues_across_restarts_and_marks_them(tmp_path, monkeypatch):
    write_log(tmp_path / "attempt-1", gan_steps(10, loss=9.0))
    write_log(tmp_path, gan_steps(10, since=20, loss=8.0, first=10))  # Of a coordinator that is then lost.
    launch = launch_of(manifest(["python", "train.py"], "AllReduce", workers=1), output=str(tmp_path), in_place=True)
    plane = control_plane(launch)
    monkeypatch.setattr("time.time", lambda: BEGAN + 35)
    watch = WatchPage(launch, partial(documents.current, plane), lambda: plane.history)
    plane.statistics.report(0, gan_steps(5, since=40, first=20), {})
    plane.statistics.worker_replaced()
    plane.statistics.report(0, gan_steps(5, since=55, first=25), {})
    page = watch.pages["/"]().text
    plane.statistics.close()
    assert all(f"worker-0: {loss} (at most {loss})" in page for loss in (9, 8, 0.5))
    assert page.count(MARK) == 3 * 3


def test_observed_job_shows_its_losses_across_restarts_in_every_view(tmp_path, monkeypatch):
    monkeypatch.setattr(step_log, "RECENT_BYTES", 500)
    analysis = JobAnalysis(Settings(str(tmp_path), OBSERVER, "job", 300, metrics_port=1))  # Only `main` would listen.
    for attempt, loss in enumerate((9.0, 0.5)):
        for rank in range(2):
            rows = gan_steps(30, since=40 * attempt, loss=loss + rank)
            LogWriter(tmp_path, attempt, LogName(rank, 2, OBSERVER)).append([LogEntry(rows), LogEntry(is_last=True)])
        analysis.poll(100.0 * attempt)
    live = web._render(ObservedRun.of(tmp_path)).text
    exported = generate_latest(analysis.metrics).decode()
    result = analysis.finish(0)
    run = ObservedRun.of(tmp_path)

    for page in (live, report_command.page(run)[0]):
        assert "loss 1 / 2 learning rate 0.001 / 0.004" in Reader(page).words
        assert all(text in page for text in ("Loss of optimizer 2", "worker-1: 10 (at", "worker-0: 0.5 (at"))
        assert page.count(MARK) == 3
    last = "last loss 1.0000 / 2.0000, learning rate 0.001 / 0.004"
    assert f"{last}; first loss 1.0000; all losses were finite" in display.summary(result)
    console = Console(width=200, record=True)
    console.print(top.page("job", run.snapshot(), top.Options(), 200))
    screen = console.export_text()
    assert all(text in screen for text in ("learning rate 0.001 / 0.004", "0.5000 / 2.0000", "1.5000 / 2.0000"))
    assert 'paceline_worker_loss{training="job",worker="1"} 1.5' in exported
    assert 'paceline_worker_optimizer_loss{optimizer="2",training="job",worker="1"} 2.0' in exported
    assert 'paceline_server_learning_rate{optimizer="2",server="0",training="job"} 0.004' in exported


def test_command_job_keeps_its_curve_and_gives_the_operator_its_loss():
    job = MeasuredJob(launch_of(command_manifest(["torchrun"])), metrics.of_server("test", 0, Level.AGGREGATED))
    for start, loss in enumerate((9.0, 8.0, 0.5)):
        job.add(0, RankRecord(Group(start + 1, 1), 0, LogEntry(gan_steps(10, since=20 * start, loss=loss))))
    assert (highest(job.losses()), job.losses().restarts) == (9, (10, 20))
    status = Status.from_json(job.status(is_finished=False).to_json())
    assert TrainingProgress.from_status(status, BEGAN).loss == 0.5
    assert TrainingProgress.from_summary(documents.summary(status), 1).loss == 0.5


def test_peak_outlasts_a_scrape_interval_at_every_level():
    instruments = metrics.of_server("test", 0, Level.AGGREGATED)
    exporter = loss_metrics.LossMetrics(instruments)
    labels = {"training": "test", "server": "0", "optimizer": "1"}
    peaks = []
    for now, loss in ((0, 1.0), (59, 90.0), (60, math.inf), (119, 1.0), (120, 1.0)):
        exporter.add(gan_steps(1, loss=loss), now)
        peaks.append(instruments.registry.get_sample_value("paceline_server_peak_loss", labels))
    assert peaks == [1, 90, 90, 90, 1]
