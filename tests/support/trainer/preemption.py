"""Helpers for trainer/worker/test_preemption.py and the tests that build on it."""

import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

from tests.support.runs import Outcome, command, environment, eventually
from tests.support.trainer.checkpoints import SCRIPT
from tests.support.trainer.restarts import ended, process_of, started, steps_of

SLOW = SCRIPT.replace("    optimizer.zero_grad()", "    optimizer.zero_grad(); time.sleep(0.1)")
SAVED = re.compile(r"saved: step (\d+); to resume: paceline run \S+ --resume (\S+)")


def members(runner: subprocess.Popen[str]) -> dict[str, int]:
    """The processes of a run, by the names of its replicas."""
    found = {
        f"{role}-{i}": process_of(runner.pid, f"{role}-{i}") for role in ("worker", "ps", "coordinator") for i in (0, 1)
    }
    return {name: pid for name, pid in found.items() if pid is not None}


def tell(runner: subprocess.Popen[str], who: str) -> None:
    """SIGTERM to the runner, to one replica, or to all of them at once."""
    every = members(runner)
    servers = [name for name in every if not name.startswith("worker")]
    chosen = {"all": list(every), "first server": servers[:1], "last server": servers[-1:]}.get(who, [who])
    for pid in [runner.pid] if who == "runner" else [every[name] for name in chosen]:
        os.kill(pid, signal.SIGTERM)


def told_at(tmp_path: Path, asked: dict[str, Any], who: str, step: int = 6, script: str = SLOW) -> Outcome:
    """A run in which somebody was told to end after so many steps."""
    runner = started(tmp_path, asked, script)
    try:
        eventually(lambda: steps_of(tmp_path) >= step or runner.poll() is not None)
        tell(runner, who)
    finally:
        outcome = ended(runner, tmp_path)
    return outcome


def gone_on(tmp_path: Path, interrupted: Outcome) -> Outcome:
    """The run that goes on with the command that the interrupted one said."""
    said = SAVED.search(interrupted.output)
    assert said is not None, interrupted.output
    folder, told = tmp_path / "again", environment() | {"SEEN": str(tmp_path / "seen")}
    whole = command(tmp_path / "training.yaml", folder, "--resume", said[2])
    done = subprocess.run(whole, cwd=tmp_path, env=told, capture_output=True, text=True, timeout=110, check=False)
    return Outcome(done.returncode, done.stdout + done.stderr, folder)
