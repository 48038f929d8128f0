"""Helpers for operator/test_pods.py and the tests that build on it."""

from typing import Any


def environment(pod: dict[str, Any], name: str = "trainer") -> dict[str, str]:
    container = next(c for c in pod["spec"]["containers"] if c["name"] == name)
    return {e["name"]: e["value"] for e in container["env"] if "value" in e}
