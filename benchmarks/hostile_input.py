"""How long a command takes to refuse or show a hostile manifest or run folder, including Python's start."""

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.hostile import folders, manifests
from tests.support.hostile_folders import ROWS, arguments

TARGET_SECONDS = 2.0


def rows() -> Iterator[str]:
    """Yield the table, with the slowest case of each kind of input."""
    kinds = {
        "manifests": {name: partial(_validate, name) for name in manifests.REFUSED},
        "run folders": {f"{name} ({command})": partial(_view, name, command) for name, command in ROWS},
    }
    yield "| input | cases | slowest | seconds | target |"
    yield "|---|---|---|---|---|"
    for kind, cases in kinds.items():
        seconds, name = max((_seconds(prepare), name) for name, prepare in cases.items())
        yield f"| {kind} | {len(cases)} | {name} | {seconds:.2f} | {TARGET_SECONDS:g} |"


def _validate(name: str, folder: Path) -> list[str]:
    return ["validate", str(manifests.a_file(folder, name))]


def _view(name: str, command: str, folder: Path) -> list[str]:
    return arguments(command, folders.make(folder, name))


def _seconds(prepare: Callable[[Path], list[str]]) -> float:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "paceline.cli", *prepare(Path(folder))]
        start = time.monotonic()
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
        if done.returncode not in (0, 2):
            raise RuntimeError(f"{command} exited with {done.returncode}: {done.stderr}")
        return time.monotonic() - start
