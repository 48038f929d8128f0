"""Helpers for real runs of `paceline run` on scripts that a test writes."""

import json
import os
import sys
import textwrap
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

Run = Callable[..., "Outcome"]
Reference = Callable[..., "Outcome"]


@dataclass
class Outcome:
    """The result of one `paceline run`."""

    code: int
    output: str
    folder: Path

    @property
    def result(self) -> dict[str, Any]:
        return json.loads((self.folder / "result.json").read_text())


LONGEST_SECONDS = 230.0  # of a run, on a machine that is busy with other tests: a process may take 25 s to load torch


UPDATES_EACH_STEP = {"LocalSteps": {"localSteps": {"steps": 1}}}  # as others
SERVER_WITH_GPU = {  # The settings of servers that ask for a GPU.
    "template": {"spec": {"containers": [{"name": "server", "resources": {"limits": {"nvidia.com/gpu": 1}}}]}}
}


def manifest(
    command: list[str],
    strategy: str = "Synchronous",
    workers: int = 2,
    servers: int = 1,
    processes: int = 1,
    **spec: Any,
) -> dict[str, Any]:
    container = {"name": "trainer", "command": command}
    whole: dict[str, Any] = {
        "topology": "ParameterServer",
        "parameterServer": {"replicas": servers, "strategy": strategy},
        "workers": {
            "replicas": workers,
            "processesPerReplica": processes,
            "template": {"spec": {"containers": [container]}},
        },
        "gradients": {"timeoutSeconds": 30},
        "runPolicy": {"startTimeoutSeconds": 60, "activeDeadlineSeconds": 220},
    }
    whole["parameterServer"] |= UPDATES_EACH_STEP.get(strategy, {})
    if strategy == "AllReduce":
        whole["topology"] = "AllReduce"
        del whole["parameterServer"]
    return {
        "apiVersion": "paceline.dev/v1alpha1",
        "kind": "DistributedTraining",
        "metadata": {"name": "test"},
        "spec": whole | spec,
    }


def command_manifest(command: list[str], workers: int = 2, **spec: Any) -> dict[str, Any]:
    """Return a training with the launcher Command."""
    document = manifest(command, "AllReduce", workers)
    del document["spec"]["gradients"], document["spec"]["workers"]["processesPerReplica"]
    document["spec"]["workers"]["launcher"] = "Command"
    document["spec"] |= spec
    return document


def environment() -> dict[str, str]:
    return os.environ | {"OMP_NUM_THREADS": "1"}


def command(file: Path, folder: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-P", "-m", "paceline.cli", "run", str(file), "--run-dir", str(folder), *arguments]


def write(tmp_path: Path, script: str, document: dict[str, Any]) -> Path:
    (tmp_path / "train.py").write_text(textwrap.dedent(script))
    file = tmp_path / "training.yaml"
    file.write_text(yaml.safe_dump(document))
    return file


def damage(file: Path, at: int = -1) -> None:
    """Flip one bit of the byte at this offset."""
    content = bytearray(file.read_bytes())
    content[at] ^= 1
    file.write_bytes(content)


def eventually(condition: Callable[[], bool]) -> None:
    """Wait until the condition is true."""
    limit = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < limit
        time.sleep(0.05)
