"""Helpers for operator/test_status.py and the tests that build on it."""

from typing import Any

from paceline_operator.decisions import status
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.training_answer import Straggler, TrainingProgress
from tests.operator.builders import Scene

STRAGGLER = Straggler("worker-1", share=0.9, lag=0.03)
SLOW = TrainingProgress(step=12, total_steps=40, loss=0.5, straggler=STRAGGLER, training=True)


def status_of(
    scene: Scene, progress: TrainingProgress | None = None, before: dict[str, Any] | None = None
) -> dict[str, Any]:
    return status.status(scene.observed, decide(scene.observed), progress, {}, before or {})


def condition(training_status: dict[str, Any], name: str) -> dict[str, Any]:
    return next(c for c in training_status["conditions"] if c["type"] == name)
