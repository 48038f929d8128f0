"""Helpers for operator/test_training_answer.py and the tests that build on it."""

FOUND = {
    "worker": 1,
    "lag_share": 0.9,
    "lag_seconds": 0.03,
    "round_seconds": 0.05,
    "cost": 0.4,
    "cause": "data",
    "since": 9,
}
