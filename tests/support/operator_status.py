"""Helpers for operator/test_status.py and the tests that build on it."""

from typing import Any

from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin
from paceline_core.diagnosis.time_spent import TimeSpent
from paceline_core.status import Verdict
from paceline_operator.decisions.decide import decide
from paceline_operator.definition import status_schema
from paceline_operator.inputs.training_answer import TrainingProgress
from paceline_operator.status import document
from tests.operator.builders import Scene

STRAGGLER = Verdict(1, lag_share=0.9, lag_seconds=0.03)
SLOW = TrainingProgress(step=12, total_steps=40, loss=0.5, straggler=STRAGGLER, training=True)
SCHEMA = status_schema.status()
TYPES = {"object": dict, "array": list, "string": str, "integer": int, "number": (int, float), "boolean": bool}


def time_spent(seconds: dict[str, float] | None, step: int, at: float | None, attempt: int = 0) -> TimeSpent:
    """Return the report of an attempt of paceline.distribute() that has begun at step 0."""
    return TimeSpent(seconds, AttemptProgress(origin=StepOrigin.STARTED_OVER, resumed_from=0, step=step), at, attempt)


def status_of(
    scene: Scene, progress: TrainingProgress | None = None, before: dict[str, Any] | None = None
) -> dict[str, Any]:
    result = document.status(scene.observed, decide(scene.observed), progress, {}, before or {})
    assert_types(result, SCHEMA, "status")
    return result


def assert_types(value, schema, path):
    """The API server refuses a whole status for one value of the wrong type, or one missing field."""
    assert value is None or isinstance(value, TYPES[schema["type"]]), path
    if isinstance(value, list):
        for item in value:
            assert_types(item, schema["items"], path)
    elif isinstance(value, dict):
        assert value.keys() >= set(schema.get("required", ())), path
        for name, item in value.items():
            assert_types(item, schema.get("additionalProperties") or schema["properties"][name], f"{path}.{name}")


def condition(training_status: dict[str, Any], name: str) -> dict[str, Any]:
    return next(c for c in training_status["conditions"] if c["type"] == name)
