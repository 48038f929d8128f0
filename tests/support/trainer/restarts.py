"""Helpers for trainer/launch/test_restarts.py and the tests that build on it."""

import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.support.runs import (
    LONGEST_SECONDS,
    Outcome,
    command,
    environment,
    eventually,
    manifest,
    write,
)
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import CHECKPOINT, SCRIPT

KEPT = """
from paceline.training.control.client import ControlClient
publishers = set()
def publish_snapshot(client, *arguments, original=ControlClient.publish_snapshot, **keywords):
    publishers.add(client)
    original(client, *arguments, **keywords)
ControlClient.publish_snapshot = publish_snapshot
def wait_until_kept():  # For at most 10 s, because some scripts have no usable snapshot.
    import json, os, time, urllib.request, paceline
    for client in publishers:
        client.flush_snapshot()
    with open(os.environ["PACELINE_OUTPUT"] + "/endpoints.json") as file:
        status = json.load(file)["status"]
    for _ in range(100):
        with urllib.request.urlopen(status) as answer:
            if json.load(answer)["workers"][paceline.rank()].get("kept_step") is not None:
                return
        time.sleep(0.1)
"""


def started(
    tmp_path: Path, document: dict[str, Any], script: str = SCRIPT, arguments: Sequence[str] = (), **overrides: str
) -> subprocess.Popen[str]:
    file, variables = write(tmp_path, script, document), environment() | {"SEEN": str(tmp_path / "seen")} | overrides
    with (tmp_path / "output").open("w") as output:
        return subprocess.Popen(
            command(file, tmp_path / "run", *arguments),
            cwd=tmp_path,
            env=variables,
            stdout=output,
            stderr=output,
            text=True,
        )


def ended(process: subprocess.Popen[str], tmp_path: Path, seconds: float = LONGEST_SECONDS) -> Outcome:
    try:
        code = process.wait(seconds)
    finally:
        process.kill()
    return Outcome(code, (tmp_path / "output").read_text(), tmp_path / "run")


def process_of(runner: int, name: str) -> int | None:
    """Return a replica's pid, found by its environment, or None if it is not running."""
    role, _, ordinal = name.rpartition("-")
    wanted = {f"PACELINE_ROLE={role}".encode(), f"PACELINE_ORDINAL={ordinal}".encode()}
    children = list[str]()
    for thread in Path(f"/proc/{runner}/task").iterdir():
        with suppress(OSError):  # it has ended
            children += (thread / "children").read_text().split()
    for child in children:
        try:
            if wanted <= set(Path(f"/proc/{child}/environ").read_bytes().split(b"\0")):
                return int(child)
        except OSError:
            continue  # it has ended
    return None


def steps_of(tmp_path: Path, worker: int = 0) -> int:
    """Return the number of batches that a worker has seen in all attempts."""
    file = tmp_path / f"seen-{worker}"
    return len(file.read_text().splitlines()) if file.exists() else 0


def killed_when(runner: subprocess.Popen[str], name: str, when: Callable[[], bool]) -> None:
    eventually(lambda: when() or runner.poll() is not None)
    pid = process_of(runner.pid, name)
    if pid is not None:
        os.kill(pid, signal.SIGKILL)


def held_after(step: int, script: str) -> str:
    """Return a variant of SCRIPT that waits after `step` for `release`, so that a kill cannot land any later."""
    count = "        step += 1\n"
    wait = f'        while step == {step} and not os.path.exists(os.environ["SEEN"] + "-released"): time.sleep(0.01)\n'
    return edited(script, {count: count + wait})


def release(tmp_path: Path) -> None:
    (tmp_path / "seen-released").touch()


def saving(strategy: str) -> dict[str, Any]:
    return manifest(["python", "train.py"], strategy, workers=2, servers=2, checkpoint=CHECKPOINT)


PLATEAU = "paceline.state(rate=torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer))"
