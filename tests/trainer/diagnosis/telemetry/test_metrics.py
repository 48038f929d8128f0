"""Exported metrics and their series budgets."""

import math
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families as parse

from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.probe.phase_clock import Step
from paceline.diagnosis.probe.step_rows import LastStep, StepReports, StepRow
from paceline.diagnosis.records.reported_step import MAX_OPTIMIZERS, OptimizerStep
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline.training.control.worker_metrics import WorkerMetrics
from paceline_core.diagnosis.attribution import PHASES
from paceline_core.reporting.metric_series import MetricKind
from paceline_core.spec import Level
from tests.support.trainer.messages import reported_step

MARKS = [(phase, 10.0 + index) for index, phase in enumerate(PHASES)]


def row(**more: object) -> StepRow:
    step = Step(MARKS, 10.0 + len(PHASES))
    return replace(StepRow(7, step, LastStep(7, 0, True, ""), 0.02, (30, 40)), **more)


def samples(instruments: Instruments) -> dict[str, float]:
    families = list(parse(generate_latest(instruments).decode()))
    return {f"{s.name}{sorted(s.labels.items())}": s.value for f in families for s in f.samples}


def value(instruments: Instruments, name: str, **labels: str) -> float:
    everything = {"training": "t", "worker": "3", **labels}
    return samples(instruments)[f"{name}{sorted(everything.items())}"]


def recorded(level: Level, *rows: StepRow) -> Instruments:
    instruments = metrics.of_worker("t", 3, level)
    worker_metrics = WorkerMetrics(instruments, torch.device("cpu"), 80)
    rows = rows or (row(),)
    assert all(each.settle() for each in rows)
    worker_metrics.add(LogEntry(StepReports(torch.device("cpu")).steps(rows)), rows)
    instruments.set(metrics.INFO, 1, "cpu", "gloo", "2.13", "0.1", "node", "")
    return instruments


@pytest.mark.parametrize(("level", "most"), [(Level.DETAILED, 46), (Level.STANDARD, 17), (Level.AGGREGATED, 0)])
def test_worker_stays_within_its_series_budget(level: Level, most: int) -> None:
    instruments = recorded(level)
    instruments.add(metrics.SAMPLES)
    for each in (metrics.NORM, metrics.LOSS, metrics.CLOCK_OFFSET):
        instruments.set(each, 1)
    optimizers = tuple(OptimizerStep(number, 0.5, 0.1) for number in range(1, MAX_OPTIMIZERS + 1))
    metrics.count_steps(instruments, [reported_step(optimizers=optimizers)])
    assert len(samples(instruments)) <= most
    assert not any("_created" in name for name in samples(instruments))


@pytest.mark.parametrize(("level", "more"), [(Level.DETAILED, 12), (Level.STANDARD, 0)])
def test_tables_add_worker_series_only_at_level_detailed(level: Level, more: int) -> None:
    instruments = recorded(level)
    before = len(samples(instruments))
    instruments.observe(metrics.PULL_LATENCY, 0.002)
    assert len(samples(instruments)) == before + more


@pytest.mark.parametrize("level", [Level.DETAILED, Level.STANDARD])
def test_phases_add_up_to_the_wall_time(level: Level) -> None:
    instruments = recorded(level, row(), row())
    found = {k: v for k, v in samples(instruments).items() if k.startswith("paceline_worker_phase_seconds_total")}
    assert math.isclose(sum(found.values()), 2 * len(PHASES))
    assert len(found) == (len(PHASES) if level is Level.DETAILED else 4)


def test_sending_during_a_wait_counts_as_send() -> None:
    each = row(sending=0.25)
    assert each.settle()
    assert (each.phases["wait"], each.phases["send"]) == (0.75, 1.25)
    assert math.isclose(sum(each.phases.values()), each.step.wall)


def test_nonfinite_values_are_counted_not_exported() -> None:
    instruments = recorded(Level.DETAILED, row(norm=math.nan), row(norm=2.0))
    metrics.count_steps(instruments, [reported_step(loss=loss) for loss in (1.5, math.inf, math.nan)])
    assert value(instruments, "paceline_worker_gradient_norm") == 2.0
    assert value(instruments, "paceline_worker_loss") == 1.5
    assert value(instruments, "paceline_worker_nonfinite_total", where="gradient") == 1
    assert value(instruments, "paceline_worker_nonfinite_total", where="loss") == 2


def test_byte_counters_survive_a_reconnect() -> None:
    instruments = recorded(
        Level.DETAILED, row(traffic=(10, 20)), row(traffic=(30, 50)), row(traffic=(5, 60)), row(traffic=(9, 61))
    )
    assert value(instruments, "paceline_worker_gradient_bytes_total", direction="sent") == 34
    assert value(instruments, "paceline_worker_gradient_bytes_total", direction="received") == 61
    assert value(instruments, "paceline_worker_gradient_raw_bytes_total") == 320


def test_every_metric_can_be_recorded_and_cleared() -> None:
    for make, declared in ((metrics.of_worker, metrics.WORKER), (metrics.of_server, metrics.SERVER)):
        instruments = make("t", 0, Level.DETAILED)
        for each in declared:
            labels = ["x"] * len(each.labels)
            match each.kind:
                case MetricKind.COUNTER:
                    instruments.add(each, 1.0, *labels)
                case MetricKind.GAUGE:
                    instruments.set(each, 1.0, *labels)
                case MetricKind.HISTOGRAM:
                    instruments.observe(each, 1.0, *labels)
        text = generate_latest(instruments).decode()
        assert all(f"# HELP {each.name} " in text for each in declared), text
        instruments.clear(metrics.STRAGGLER)
        assert "paceline_server_straggler_cost_ratio{" not in generate_latest(instruments).decode()


def test_metric_names_are_unique() -> None:
    names = [m.name for m in metrics.DECLARED]
    assert len(names) == len(set(names))


def test_clearing_a_metric_is_thread_safe() -> None:
    instruments = metrics.of_server("t", 0, Level.DETAILED)

    def add_series() -> None:
        for number in range(3000):
            instruments.add(metrics.PEERS_REJECTED, 1, f"reason-{number}")

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(1) as pool:
            adding = pool.submit(add_series)
            while not adding.done():
                instruments.clear(metrics.STRAGGLER)
            adding.result()
    finally:
        sys.setswitchinterval(interval)
    assert generate_latest(instruments).count(b'reason="reason-') == 3000
