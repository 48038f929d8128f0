"""Run a case under Paceline or TraceML, in processes that are forked after the slow imports."""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import mean
from typing import Any
from unittest.mock import patch

from benchmarks.runs import environment
from benchmarks.slow_lines.cases import SCRIPTS, Case
from tests.support.forking import ForkingPopen, SpawnedTemplate

STEPS = 45
TRACEML_STEPS = 30  # It starts more slowly, and is confident of a diagnosis after 20 steps.
TIMEOUT_SECONDS = 120
LOOPBACK = "127.0.0.1"
TRACEML = Path(__file__).parents[2] / "build/traceml"


class RunFailed(Exception):
    """A run that gave no result. The message ends with its output."""


@dataclass(frozen=True)
class Run:
    """Paceline's findings, and the script's own mean times per step."""

    findings: list[dict[str, Any]]
    step_seconds: float
    mistake_seconds: float


@contextmanager
def preloaded() -> Iterator[None]:
    """Set the runs' environment, and keep an interpreter to fork them from."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = environment() | {"PATH": path, "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    with (
        patch.dict(os.environ, variables),
        closing(SpawnedTemplate()) as template,
        patch.object(ForkingPopen, "template", template),
    ):
        yield


def run_paceline(case: Case, is_slow: bool, steps: int = STEPS) -> Run:
    """Run a case, with or without its slowdown, under `paceline run`."""
    with _folder(case, is_slow=is_slow, steps=steps, traceml=None) as folder:
        with _python(folder, ["-m", "paceline.cli", "run", "train.py", "--workers", "2", "--run-dir", "run"]) as runner:
            _check_exit(runner)
        times = [json.loads((folder / f"times-{rank}.json").read_text()) for rank in case.ranks]
        findings = json.loads((folder / "run/result.json").read_text())["findings"]
        return Run(findings, mean(own["step"] for own in times), mean(own["mistake"] for own in times))


def run_traceml(case: Case, steps: int = TRACEML_STEPS) -> dict[str, Any]:
    """Run a slowdown beside `traceml serve`, and return TraceML's final summary."""
    with socket.create_server((LOOPBACK, 0)) as first, socket.create_server((LOOPBACK, 0)) as second:
        port, master_port = (str(server.getsockname()[1]) for server in (first, second))
    serve = [
        "-m",
        "traceml_ai.launcher.cli",
        "serve",
        "--mode=summary",
        "--nproc-per-node=2",
        "--logs-dir=logs",
        "--run-name=run",
    ]
    serve += [f"--aggregator-host={LOOPBACK}", f"--aggregator-bind-host={LOOPBACK}", f"--aggregator-port={port}"]
    variables = {"MASTER_ADDR": LOOPBACK, "MASTER_PORT": master_port, "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    variables |= {"TRACEML_AGGREGATOR_HOST": LOOPBACK, "TRACEML_AGGREGATOR_PORT": port, "TRACEML_SESSION_ID": "run"}
    with _folder(case, is_slow=True, steps=steps, traceml=str(TRACEML)) as folder:
        with _python(folder, serve, PYTHONPATH=str(TRACEML)) as aggregator, ExitStack() as stack:
            _wait_until_ready(aggregator, folder / "output.log")
            workers = [
                stack.enter_context(_python(folder, ["train.py"], RANK=rank, LOCAL_RANK=rank, **variables))
                for rank in "01"
            ]
            for worker in workers:
                _check_exit(worker)
        return json.loads((folder / "logs/run/final_summary.json").read_text())


@contextmanager
def _folder(case: Case, **options: object) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as name:
        folder = Path(name)
        for script in SCRIPTS.glob("*.py"):
            shutil.copy(script, folder)
        (folder / "case.json").write_text(json.dumps(asdict(case) | options))
        try:
            yield folder
        except (subprocess.SubprocessError, FileNotFoundError) as error:
            raise RunFailed(f"{case.name}: {error}\n{(folder / 'output.log').read_text()[-3000:]}") from error


@contextmanager
def _python(folder: Path, arguments: list[str], **variables: str) -> Iterator[subprocess.Popen]:
    with (folder / "output.log").open("a") as log:
        process = ForkingPopen(
            [sys.executable, *arguments], cwd=folder, env=os.environ | variables, stdout=log, stderr=log
        )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(30)
        finally:
            process.kill()


def _check_exit(process: subprocess.Popen) -> None:
    if process.wait(TIMEOUT_SECONDS):
        raise subprocess.CalledProcessError(process.returncode, process.args)


def _wait_until_ready(aggregator: subprocess.Popen, log: Path) -> None:
    """Wait for TraceML's aggregator, because its workers give up on it after ten seconds."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while "Aggregator ready" not in log.read_text():
        if aggregator.poll() is not None or time.monotonic() > deadline:
            raise subprocess.SubprocessError("TraceML's aggregator did not start")
        time.sleep(0.05)
