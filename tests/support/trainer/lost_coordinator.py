"""Helpers for trainer/training/backends/all_reduce/repair/test_lost_coordinator.py and the tests that build on it."""

from tests.support.runs import Outcome


def restarts(outcome: Outcome) -> list[tuple[str, bool]]:
    return [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]]
