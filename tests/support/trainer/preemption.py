"""Helpers for trainer/training/worker/test_preemption.py and the tests that build on it."""

import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

from tests.support.runs import Outcome, command, environment, eventually
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import SCRIPT
from tests.support.trainer.restarts import ended, process_of, started, steps_of

SLOW = edited(SCRIPT, {"    optimizer.zero_grad()": "    optimizer.zero_grad(); time.sleep(0.1)"})
SAVED = re.compile(r"saved: step (\d+); to resume: paceline run \S+ --resume (\S+)")


def members(runner: subprocess.Popen[str]) -> dict[str, int]:
    """Return the pids of a run's processes, by replica name."""
    pids = {
        f"{role}-{i}": process_of(runner.pid, f"{role}-{i}") for role in ("worker", "ps", "coordinator") for i in (0, 1)
    }
    return {name: pid for name, pid in pids.items() if pid is not None}


def tell(runner: subprocess.Popen[str], who: str) -> None:
    """Send SIGTERM to the runner, to one replica, or to all replicas at once."""
    every = members(runner)
    servers = [name for name in every if not name.startswith("worker")]
    chosen = {"all": list(every), "first server": servers[:1], "last server": servers[-1:]}.get(who, [who])
    for pid in [runner.pid] if who == "runner" else [every[name] for name in chosen]:
        os.kill(pid, signal.SIGTERM)


def terminated_run(tmp_path: Path, document: dict[str, Any], who: str, step: int = 6, script: str = SLOW) -> Outcome:
    """Start a run, send SIGTERM to `who` after this many steps, and return the outcome."""
    runner = started(tmp_path, document, script)
    try:
        eventually(lambda: steps_of(tmp_path) >= step or runner.poll() is not None)
        tell(runner, who)
    finally:
        outcome = ended(runner, tmp_path)
    return outcome


def resume_from_hint(tmp_path: Path, interrupted: Outcome) -> Outcome:
    """Resume an interrupted run with the command that it printed."""
    match = SAVED.search(interrupted.output)
    assert match is not None, interrupted.output
    folder, variables = tmp_path / "again", environment() | {"SEEN": str(tmp_path / "seen")}
    whole = command(tmp_path / "training.yaml", folder, "--resume", match[2])
    done = subprocess.run(whole, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=110, check=False)
    return Outcome(done.returncode, done.stdout + done.stderr, folder)
