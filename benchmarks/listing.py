"""Measure `paceline list` for 1,000 runs on a local S3 server, with one name for each and with ten runs for each name."""

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from tests.support import records, s3

RUNS = 1000
REPETITIONS = 5
LIMIT_SECONDS = 5


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| names | median | least | greatest | limit |"
    yield "|---|---|---|---|---|"
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder, s3.running(Path(folder)) as server:
        for pod in ("coordinator-0", "worker-0"):
            records.run_pod(folder, records.launch_of(pod), "seq 100")
        for names in (RUNS, RUNS // 10):
            bucket = server.bucket()
            copy_record(Path(folder, "test/record"), server.folder / bucket, names)
            seconds = [list_once(f"s3://{bucket}", server.environment()) for _ in range(REPETITIONS)]
            figures = " | ".join(f"{each:.1f} s" for each in (statistics.median(seconds), min(seconds), max(seconds)))
            yield f"| {names} | {figures} | {LIMIT_SECONDS} s |"


def copy_record(source: Path, bucket: Path, names: int) -> None:
    """Fill a bucket with copies of one record, each under a UID of its own."""
    for number in range(RUNS):
        target = bucket / f"training-{number % names}/record"
        uid = str(uuid.uuid4())
        shutil.copytree(source / records.UID, target / uid)
        for summary in source.glob("*.json"):
            stored = json.loads(summary.read_text())
            stored["summary"] |= {
                "labels": {"sweep": "rates" if number % 2 else "other"},
                "reported": {"eval_loss": number * 7919 % RUNS} | {f"value {each}": 0.5 for each in range(20)},
                "command": ["torchrun", "train.py", *(f"--option{each}=1" for each in range(30)), f"--lr={number}"],
            }
            (target / summary.name.replace(records.UID, uid)).write_text(json.dumps(stored))


def list_once(address: str, variables: dict[str, str]) -> float:
    """Return the seconds that the whole command takes, with a filter and sorted, without a cluster."""
    command = [
        sys.executable,
        "-m",
        "paceline.cli",
        "list",
        address,
        "-l",
        "sweep=rates",
        "--sort",
        "loss",
        "-o",
        "json",
    ]
    began = time.perf_counter()
    done = subprocess.run(command, env=os.environ | variables | {"KUBECONFIG": os.devnull}, capture_output=True)
    seconds = time.perf_counter() - began
    assert [run["phase"] for run in json.loads(done.stdout)] == ["Succeeded"] * (RUNS // 2), done.stderr
    return seconds
