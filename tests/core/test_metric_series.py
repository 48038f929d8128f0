"""Observability levels and metric declarations."""

import pytest

from paceline_core.reporting.metric_series import Metric, MetricKind, exported, level, why
from paceline_core.spec import Level, TrainingSpec


def spec(workers: int, setting: str = "Auto") -> TrainingSpec:
    container = {"name": "trainer", "command": ["python", "train.py"]}
    template = {"spec": {"containers": [container]}}
    return TrainingSpec.model_validate(
        {
            "topology": "ParameterServer",
            "workers": {"replicas": workers, "template": template},
            "observability": {"level": setting},
        }
    )


@pytest.mark.parametrize(
    ("workers", "setting", "expected"),
    [
        (1, "Auto", Level.DETAILED),
        (256, "Auto", Level.DETAILED),
        (257, "Auto", Level.STANDARD),
        (2048, "Auto", Level.STANDARD),
        (2049, "Auto", Level.AGGREGATED),
        (3, "Aggregated", Level.AGGREGATED),
        (10_000, "Detailed", Level.DETAILED),
    ],
)
def test_level_follows_the_worker_count_unless_set(workers: int, setting: str, expected: Level) -> None:
    assert level(spec(workers, setting)) is expected
    assert ("set by" in why(spec(workers, setting))) is (setting != "Auto")


def test_each_level_includes_the_metrics_of_lower_levels() -> None:
    metrics = [
        Metric(f"m{i}", MetricKind.GAUGE, "help", level=each)
        for i, each in enumerate((Level.AGGREGATED, Level.STANDARD, Level.DETAILED))
    ]
    assert [len(exported(metrics, at)) for at in (Level.AGGREGATED, Level.STANDARD, Level.DETAILED)] == [1, 2, 3]


def test_misdeclared_counter_or_histogram_is_rejected() -> None:
    with pytest.raises(AssertionError, match="misnamed"):
        Metric("seconds", MetricKind.COUNTER, "help")
    with pytest.raises(AssertionError, match="buckets"):
        Metric("seconds", MetricKind.HISTOGRAM, "help")
