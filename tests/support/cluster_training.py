"""Helpers for cluster/test_training.py and the tests that build on it."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from tests.cluster.conftest import Trainings


def local_sha(manifest: dict[str, Any], folder: Path) -> str:
    file = folder / "local.yaml"
    file.write_text(yaml.safe_dump(manifest))
    command = [sys.executable, "-m", "paceline.cli", "run", str(file), "--run-dir", str(folder / "run")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((folder / "run/result.json").read_text())["weights_sha256"]


def evict(trainings: Trainings, pod: str) -> None:
    """Evict a pod as `kubectl drain` does."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    path = f"/api/v1/namespaces/{trainings.namespace}/pods/{pod}/eviction"
    trainings.kubectl("create", "--raw", path, "-f", "-", text=json.dumps(eviction))
