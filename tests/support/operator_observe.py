"""Helpers for operator/test_observe.py and the tests that build on it."""

from typing import Any


def pod(**more: Any) -> dict[str, Any]:
    labels = {"paceline.dev/role": "worker", "paceline.dev/ordinal": "3", "paceline.dev/attempt": "1"}
    metadata = {"name": "digits-worker-3", "uid": "u", "creationTimestamp": "2026-11-24T10:00:00Z", "labels": labels}
    return {"metadata": metadata | more.pop("metadata", {}), "status": more}


DISRUPTED = {"type": "DisruptionTarget", "status": "True", "lastTransitionTime": "2026-11-24T10:04:00Z"}
RAN = [{"name": "trainer", "state": {"running": {}}}]


def ended(**state: Any) -> list[dict[str, Any]]:
    return [{"name": "trainer", "state": {"terminated": {"finishedAt": "2026-11-24T10:01:00Z", **state}}}]
