"""Helpers for cluster/test_trouble.py and the tests that build on it."""

import json
import re
from typing import Any

from tests.cluster.conftest import (
    ROOT,
    Trainings,
    wait_for,
)

GUIDE = (ROOT / "docs/troubleshooting.md").read_text()
EXPECTED_OUTPUT = (ROOT / "tests/cluster/expected_output.txt").read_text()


def documented(trainings: Trainings, name: str) -> None:
    """Check the output of `kubectl get` and `kubectl describe` for a training, including its event."""
    status = trainings.status(name)
    explained(status)
    page = {shown(each) for each in EXPECTED_OUTPUT.splitlines()}
    line = lambda: shown(trainings.kubectl("get", "dt", name, "--no-headers"))  # noqa: E731
    wait_for(lambda: line() in page, "an expected line of `kubectl get dt` when every pod has ended")
    describe = lambda: " ".join(trainings.kubectl("describe", "dt", name).split())  # noqa: E731
    assert " ".join(status["message"].split()) in describe()
    wait_for(lambda: re.search(rf"Events: .*(Normal|Warning) {status['reason']} ", describe()), "the event")


def explained(status: dict[str, Any]) -> None:
    """Check that the guide lists the status's reason, and that its message is an expected one."""
    text = " ".join(EXPECTED_OUTPUT.split())
    assert f"`{status['reason']}`" in GUIDE, status["reason"]
    wanted = pattern(status["message"])
    assert re.search(wanted, text), f"expected_output.txt lacks: {status['message']}"


def shown(line: str) -> str:
    """Normalize a line of `kubectl get dt`: drop the age, and a step 0 that depends on the timing of polls."""
    return re.sub(r"(?<=\d/\d) 0(?= )| (\d+m)?\d+s$", "", " ".join(line.split()))


def pattern(message: str) -> str:
    """Return a regular expression for the message that accepts any numbers and namespace."""
    message = re.sub(r"-n \S+", "-n NAMESPACE", " ".join(message.split()))
    parts = re.split(r"(\d+|NAMESPACE)", re.escape(message))
    return "".join(r"\S+?" if p == "NAMESPACE" else r"\d+" if p.isdigit() else p for p in parts)


def suspend(trainings: Trainings, name: str, value: bool) -> None:
    patch = json.dumps({"spec": {"runPolicy": {"suspend": value}}})
    trainings.kubectl("patch", "dt", name, "--type=merge", "-p", patch)
