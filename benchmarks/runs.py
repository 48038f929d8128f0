"""Runs a script under `paceline run` and gives what it prints as JSON."""

import json
import os
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

_FOLDERS: list["tempfile.TemporaryDirectory[str]"] = []


def environment() -> dict[str, str]:
    """One thread each, loopback for gloo."""
    return os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


def train(
    script: str,
    workers: int,
    *arguments: str,
    servers: int = 1,
    strategy: str = "Synchronous",
    tls: bool = False,
    checkpoint: dict[str, Any] | None = None,
    replication: int = 0,
    settings: dict[str, Any] | None = None,
    inside: Sequence[str] = (),
) -> tuple[dict[str, Any], Path]:
    """What the script's last line of JSON says (worker 0), and the run folder.

    `settings`: of the strategy; `inside`: a command that runs another, as in a network of its own.
    """
    folder = _prepare(script, workers, servers, strategy, tls, checkpoint, replication, settings)
    command = [*inside, *_command(folder, *arguments)]
    subprocess.run(command, env=environment(), check=True, stdout=subprocess.PIPE, timeout=600)
    return last_json((folder / "run/logs/worker-0.log").read_text()), folder / "run"


def begin(script: str, workers: int) -> tuple["subprocess.Popen[str]", Path]:
    """A run over TLS that continues until it is terminated, and the script's folder."""
    folder = _prepare(script, workers, 1, "Synchronous", tls=True)
    running = subprocess.Popen(_command(folder), env=environment(), stdout=subprocess.DEVNULL, text=True)
    return running, folder


def launched(
    script: str,
    workers: int,
    strategy: str,
    more: dict[str, Any],
    checkpoint: dict[str, Any] | None,
    backoff: int,
    settings: dict[str, Any] | None = None,
    arguments: Sequence[str] = (),
) -> tuple[list[str], Path]:
    """The command of a run that survives faults, with `more` about its workers, and its folder."""
    folder = _prepare(script, workers, 1, strategy, True, checkpoint, settings=settings)
    file = folder / "bench.yaml"
    training = yaml.safe_load(file.read_text())
    training["spec"]["workers"] |= more
    training["spec"]["runPolicy"] = {"backoffLimit": backoff}
    file.write_text(yaml.safe_dump(training))
    return _command(folder, *arguments), folder


def _prepare(
    script: str,
    workers: int,
    servers: int,
    strategy: str,
    tls: bool,
    checkpoint: dict[str, Any] | None = None,
    replication: int = 0,
    settings: dict[str, Any] | None = None,
) -> Path:
    folder = Path(_new_folder())
    (folder / "train.py").write_text(textwrap.dedent(script))
    spec: dict[str, Any] = {
        "topology": "AllReduce" if strategy == "AllReduce" else "ParameterServer",
        "workers": {
            "replicas": workers,
            "template": {
                "spec": {
                    "containers": [{"name": "trainer", "command": ["python", "train.py"], "workingDir": str(folder)}]
                }
            },
        },
        "security": {"transport": "TLS" if tls else "Insecure"},
    }
    if checkpoint is not None:
        spec["checkpoint"] = checkpoint
    if strategy != "AllReduce":
        spec["parameterServer"] = {"replicas": servers, "strategy": strategy, "replication": replication}
    if strategy == "Asynchronous":
        spec["parameterServer"]["asynchronous"] = {"maxStaleness": 64}
    if settings is not None:
        spec["parameterServer"][strategy[0].lower() + strategy[1:]] = settings
    training = {"apiVersion": "paceline.dev/v1alpha1", "kind": "DistributedTraining", "metadata": {"name": "bench"}}
    (folder / "bench.yaml").write_text(yaml.safe_dump(training | {"spec": spec}))
    return folder


def _new_folder() -> str:
    """A folder that goes when the benchmark ends: its checkpoints may have gibibytes."""
    _FOLDERS.append(tempfile.TemporaryDirectory(prefix="paceline-bench-", ignore_cleanup_errors=True))
    return _FOLDERS[-1].name


def _command(folder: Path, *arguments: str, into: str = "run") -> list[str]:
    run = [sys.executable, "-m", "paceline.cli", "run", str(folder / "bench.yaml"), "--run-dir", str(folder / into)]
    return [*run, *arguments]


def processes(script: str, count: int) -> dict[str, Any]:
    """The same for plain processes: script RANK COUNT FOLDER."""
    folder = _new_folder()
    command = [sys.executable, "-c", textwrap.dedent(script)]
    started = [
        subprocess.Popen(
            [*command, str(rank), str(count), folder], env=environment(), stdout=subprocess.PIPE, text=True
        )
        for rank in range(count)
    ]
    outputs = [p.communicate(timeout=300)[0] for p in started]
    return last_json(outputs[0])


def named(run: Path) -> str:
    """The workers that a run's result calls slow, each with the cause."""
    slow = [
        f"worker-{worker['worker']} ({worker['cause']})" for worker in _result(run)["workers"] if worker["verdicts"]
    ]
    return ", ".join(slow) or "nobody"


def replayed(run: Path) -> str:
    """Replay a run; gives whether that came to its weights."""
    command = _command(run.parent, "--replay", str(run), into="replay")
    subprocess.run(command, env=environment(), check=True, stdout=subprocess.PIPE, timeout=600)
    first, second = (_result(folder)["weights_sha256"] for folder in (run, run.with_name("replay")))
    return "bit for bit" if first and first == second else "other weights"


def _result(run: Path) -> dict[str, Any]:
    return dict(json.loads((run / "result.json").read_text()))


def last_json(text: str) -> dict[str, Any]:
    """The last line that is a JSON object."""
    lines = [line for line in text.splitlines() if line.startswith("{")]
    found: dict[str, Any] = json.loads(lines[-1]) if lines else {}
    return found
