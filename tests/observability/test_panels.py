"""What Grafana's library shows for states that no local training reaches, from series that are written out here."""

from collections.abc import Iterator

import pytest

from charts.dashboards import gpus
from charts.dashboards.queries import MANY
from tests.observability import checks, dcgm
from tests.observability.replay import SCRAPES, Replay, Series, replayed

GPUS_PER_POD, CROWD = 8, 100


def series(name: str, training: str, value: float = 1, growth: float = 0, **labels: str) -> Series:
    every = {"__name__": name, "namespace": "ml", "training": training} | labels
    return every, [value + growth * scrape for scrape in range(SCRAPES)]


def written() -> Iterator[Series]:
    for name in ("ruined", "b", "c"):
        yield series("paceline_training_phase", name, phase="Failed")
    yield {"__name__": "paceline_trainings_finished_total", "result": "Failed"}, [0] * 10 + [3] * 10
    yield series("paceline_training_info", "ruined", mode="AllReduce", level="Detailed")
    yield series("paceline_server_health_warning", "ruined", reason="WeightsNotFinite")
    yield series("paceline_server_health_warning", "ruined", reason="SameBatches")
    alert = {"alertname": "PacelineUnhealthy", "severity": "warning"}
    yield series("ALERTS", "ruined", alertstate="firing", **alert)
    yield series("ALERTS_FOR_STATE", "ruined", 0, **alert)
    for name, count, labels in (
        ("b", 2, {"cause": "hardware", "node": "gpu-1", "pod": "operator-1"}),
        ("b", 2, {"cause": "hardware", "node": "gpu-1", "pod": "operator-2"}),
        ("c", 1, {"cause": "hardware", "node": "gpu-1"}),
        ("c", 1, {"cause": "hardware", "node": "gpu-2"}),
        ("c", 4, {"cause": "hang"}),
    ):
        yield series("paceline_training_recent_incidents", name, count, **labels)
        yield series("paceline_training_last_incident_timestamp_seconds", name, 0, **labels)
    for name, save, steps in (("b", "seen", 40), ("c", "pod_disk", 7)):
        yield series("paceline_training_unsaved_steps", name, steps, save=save)
        yield series("paceline_training_unsaved_seconds", name, steps / 2, save=save)
        yield series("paceline_training_save_cost_ratio", name, 0.01, save=save)
    for worker in range(CROWD):
        latency = "paceline_worker_gradient_latency_seconds"
        yield series(f"{latency}_count", "crowd", growth=1, worker=str(worker))
        yield series(f"{latency}_sum", "crowd", growth=(worker + 1) / 1000, worker=str(worker))
        reported = "paceline_server_worker_gradient_latency_seconds"
        yield series(reported, "aggregated", (worker + 1) / 1000, worker=str(worker), stat="mean")
    for rank in range(2 * GPUS_PER_POD):
        pod, local = divmod(rank, GPUS_PER_POD)
        index = GPUS_PER_POD - 1 - local  # The node's numbers are not the pod's.
        yield series("paceline_worker_info", "observed", worker=str(rank), UUID=f"GPU-{pod}-{index}")
        yield from dcgm.gpu(f"GPU-{pod}-{index}", index, "ml", f"job-{pod}-abcde", rank, honor_labels=bool(pod))
    for optimizer in ("1", "2"):
        yield series("paceline_server_loss", "crowd", int(optimizer), optimizer=optimizer)
        yield series("paceline_server_learning_rate", "crowd", int(optimizer) / 1e4, optimizer=optimizer)
    labels, values = series("paceline_server_peak_loss", "crowd", optimizer="1")
    yield labels, [*values[:-4], 50, *values[-3:]]
    for pod in ("old", "new"):
        labels, values = series("paceline_worker_loss", "crowd", 0.5, worker="0", pod=pod)
        yield labels, values[-5:] if pod == "new" else values
    yield series("paceline_worker_optimizer_loss", "crowd", 1.5, worker="0", optimizer="2")
    labels, values = series("paceline_worker_info", "older", worker="2", UUID="GPU-late")
    yield labels, values[-3:]  # Its pod had the GPU before the worker reported it.
    yield from dcgm.gpu("GPU-late", 0, "ml", "older-worker-2", 2)
    for pod in range(2):
        yield series("paceline_worker_info", "older", worker=str(pod))
        yield from dcgm.gpu(f"GPU-older-{pod}", 3, "ml", f"older-worker-{pod}", pod, honor_labels=bool(pod))
    for number, release in enumerate(dcgm.COUNTERS):
        name = f"release{number}"
        yield series("paceline_worker_info", name, worker="0", UUID=f"GPU-{name}-0")
        for pod in range(3):
            yield from dcgm.gpu(f"GPU-{name}-{pod}", 0, "ml", f"{name}-worker-{pod}", 50, pod == 1, release)


@pytest.fixture(scope="module")
def replay(debians: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replay]:
    with replayed(tmp_path_factory.mktemp("written"), list(written())) as started:
        yield started


def test_single_series_keeps_its_label(replay: Replay) -> None:
    fleet = replay.opened("fleet")
    assert fleet.panel("Phases").texts == ["Failed 3"]
    assert fleet.panel("Finished").texts == ["Failed 3"]


def test_incidents_are_counted_by_cause_and_node(replay: Replay) -> None:
    rows = replay.opened("fleet").panel("Incidents").rows
    assert sorted((row["Cause"], row["Node"], row["Incidents"], row["Trainings"]) for row in rows) == [
        ("hang", "-", "4", "1"),
        ("hardware", "gpu-1", "3", "2"),
        ("hardware", "gpu-2", "1", "1"),
    ]
    assert all(row["Time since the latest"].endswith(" years") for row in rows)  # Since the start of Unix time.


def test_unsaved_work_is_listed_by_training(replay: Replay) -> None:
    rows = replay.opened("fleet").panel("Unsaved work").rows
    assert sorted((row["Training"], row["Last save"], row["Steps since"], row["Time since"]) for row in rows) == [
        ("b", "seen", "40", "20 s"),
        ("c", "pod_disk", "7", "3.50 s"),
    ]


def test_first_screen_shows_the_phase_warnings_and_alerts(replay: Replay) -> None:
    page = replay.opened("training", training="ruined")
    assert {"Phase", "Warnings", "Alerts", "Progress", "Steps"} <= set(page.first_screen)
    assert page.panel("Phase").texts == ["Failed"]
    assert sorted(page.panel("Warnings").texts) == ["SameBatches", "WeightsNotFinite"]
    assert page.panel("Mode and level").texts == ["AllReduce, Detailed"]
    ((alert, severity, age),) = [(row["Alert"], row["Severity"], row["For"]) for row in page.panel("Alerts").rows]
    assert (alert, severity) == ("PacelineUnhealthy", "warning")
    assert age.endswith(" years")  # It has fired since the start of Unix time.


def test_first_screen_shows_each_optimizers_loss_and_learning_rate(replay: Replay) -> None:
    page = replay.opened("training", training="crowd")
    assert {"Loss", "Learning rate"} <= set(page.first_screen)
    highest = {name: max(value for _, value in curve) for name, curve in page.panel("Loss").curves.items()}
    assert highest == {"worker 0": 0.5, "worker 0 (2)": 1.5, "mean (1)": 1, "mean (2)": 2, "peak (1)": 50}
    rates = {field.name: float(field.texts[-1]) for field in page.panel("Learning rate").fields}
    assert rates == {"optimizer 1": 1e-4, "optimizer 2": 2e-4}


def test_empty_panels_say_why(replay: Replay) -> None:
    page = replay.opened("training", training="unknown")
    assert page.panel("Phase").texts == ["No data"]
    assert page.panel("Mode and level").texts == ["Only with the operator"]
    checks.tables_and_stats_are_plain(page)


@pytest.mark.parametrize("name", ["crowd", "aggregated"])
def test_many_workers_show_the_extremes_beside_the_median(replay: Replay, name: str) -> None:
    assert CROWD > MANY
    curves = replay.opened("training", training=name).panel("Gradient latency").curves
    extremes = {f"worker {worker}": (worker + 1) / 1000 for worker in (*range(5), *range(CROWD - 5, CROWD))}
    assert {name: curve[-1][1] for name, curve in curves.items()} == pytest.approx(extremes | {"median": 0.0505})


def test_each_gpu_is_named_by_its_rank(replay: Replay) -> None:
    page = replay.opened("training", training="observed")
    ranks = range(2 * GPUS_PER_POD)
    shown = {field.name: float(field.texts[-1].removesuffix("%")) for field in page.panel("GPU utilisation").fields}
    assert shown == {f"worker {rank}": rank for rank in ranks}
    for panel in gpus.GPUS[:-1]:
        assert len(page.panel(panel.title).curves) == len(ranks), panel.title


def test_gpu_without_a_reported_uuid_is_named_by_its_pod(replay: Replay) -> None:
    fields = replay.opened("training", training="older").panel("GPU temperature").fields
    assert {f.name: f.texts[-1] for f in fields} == {
        "older-worker-0, GPU 3": "0 °C",
        "older-worker-1, GPU 3": "1 °C",
        "worker 2": "2 °C",
    }


@pytest.mark.parametrize(("number", "release"), list(enumerate(dcgm.COUNTERS)))
def test_gpu_panels_show_the_same_with_each_release_of_the_exporter(replay: Replay, number: int, release: str) -> None:
    page = replay.opened("training", training=f"release{number}")
    expected = {"GPU utilisation": 0.5, "Tensor cores": 50, "GPU clock": 50e6, "GPU temperature": 50, "GPU errors": 50}
    for title, value in expected.items():
        assert [curve[-1][1] for curve in page.panel(title).curves.values()] == [value] * 3, (release, title)
