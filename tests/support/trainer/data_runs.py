"""Helpers for trainer/training/data/test_data_runs.py and the tests that build on it."""

PATIENT = {  # on a machine that is busy with other things a worker may come very late
    "Asynchronous": {"asynchronous": {"maxStaleness": 1000}},
    "Ringmaster": {"ringmaster": {"threshold": 1000}},
}
