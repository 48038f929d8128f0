"""Real runs of `paceline run` on scripts written for a test."""

import json
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline.server.membership import acceptor
from tests.support.references import made_once

from . import leftover_threads, s3

Run = Callable[..., "Outcome"]
Reference = Callable[..., "Outcome"]
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs ignore it, and so would the runs


@pytest.fixture(scope="session", autouse=True)
def _everybody_may_knock_often() -> Iterator[None]:
    """Tests try a thousand wrong things from one address, for which servers in their process make nobody wait."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(acceptor, "FREE_SHORT", 10**9)
        yield


@pytest.fixture(scope="session", autouse=True)
def _leftover_threads_halt() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        leftover_threads.halt_at_next_connection(patch)
        yield


@pytest.fixture(autouse=True)
def _threads_are_of_their_test() -> Iterator[None]:
    with leftover_threads.leaving_threads():
        yield


@dataclass
class Outcome:
    """What came of `paceline run`."""

    code: int
    output: str
    folder: Path

    @property
    def result(self) -> dict[str, Any]:
        return json.loads((self.folder / "result.json").read_text())


LONGEST_SECONDS = 230.0  # of a run, on a machine that is busy with other tests: a process may take 25 s to load torch


UPDATES_EACH_STEP = {"LocalSteps": {"localSteps": {"steps": 1}}}  # as others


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


def environment() -> dict[str, str]:
    return os.environ | {"OMP_NUM_THREADS": "1"}


def command(file: Path, folder: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-P", "-m", "paceline.cli", "run", str(file), "--run-dir", str(folder), *arguments]


def write(tmp_path: Path, script: str, asked: dict[str, Any]) -> Path:
    (tmp_path / "train.py").write_text(textwrap.dedent(script))
    file = tmp_path / "training.yaml"
    file.write_text(yaml.safe_dump(asked))
    return file


def damage(file: Path, at: int = -1) -> None:
    """Turn one bit of the file's byte there: whatever it was, it is another."""
    content = bytearray(file.read_bytes())
    content[at] ^= 1
    file.write_bytes(content)


def eventually(condition: Callable[[], bool]) -> None:
    """Wait until it holds."""
    limit = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < limit
        time.sleep(0.05)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Run a script under a manifest: run(script, "--flag", strategy=..., workers=...)."""
    count = 0

    def go(script: str, *arguments: str, name: str = "run", **asked: Any) -> Outcome:
        nonlocal count
        count += 1
        folder = tmp_path / f"{name}-{count}"
        file = write(tmp_path, script, manifest(["python", "train.py"], **asked))
        done = subprocess.run(
            command(file, folder, *arguments),
            cwd=tmp_path,
            env=environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LONGEST_SECONDS,
        )
        return Outcome(done.returncode, done.stdout, folder)

    return go


@pytest.fixture(scope="session")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Reference:
    """Return the outcome of an undisturbed run, made only once: reference(manifest, script, VARIABLE="value")."""

    def outcome(asked: dict[str, Any], script: str, **variables: str) -> Outcome:
        def make(folder: Path) -> None:
            done = subprocess.run(
                command(write(folder, script, asked), folder / "run"),
                cwd=folder,
                env=environment() | {"SEEN": str(folder / "seen")} | variables,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=LONGEST_SECONDS,
            )
            assert done.returncode == 0, done.stdout
            (folder / "output").write_text(done.stdout)

        folder = made_once(tmp_path_factory, [asked, script, variables], make)
        return Outcome(0, (folder / "output").read_text(), folder / "run")

    return outcome


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[s3.S3Server]:
    """A real S3 server on this machine."""
    if not s3.PROGRAM.exists():
        pytest.skip(s3.NONE_HERE)
    with s3.running(tmp_path_factory.mktemp("s3")) as server:
        yield server
