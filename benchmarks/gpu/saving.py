"""Measure the saves of a Llama with 1B parameters and AdamW, 13 GB in all, from one worker to the temporary folder.

A pause is the time by which the saving step and the next two were longer than usual. Each figure is of one save.
"""

import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

from benchmarks.gpu.jobs import PACELINE, SCRIPTS, TORCHRUN, plain, under_paceline, variables
from benchmarks.runs import environment

MODEL = "1B 2 1024"
SAVED_STEP = 16
LONGEST_SECONDS = 200


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| save | pause, s | stored after, s | baseline | baseline's pause, s | pause, of the baseline's |"
    yield "|---|---|---|---|---|---|"
    with plain(f"{MODEL} DDP --save-after={SAVED_STEP}") as run:
        times = [run.turn(1) for _ in range(SAVED_STEP)]
    baseline = times[-1] - statistics.median(times)
    for name, (pause, stored) in zip(("first", "second"), _checkpoints(), strict=True):
        yield _row(f"spec.checkpoint, {name} save", pause, stored, "torch.save", baseline)
    kept, own = _stop_of_trainer()
    yield _row("keepProgress, before a stop", kept, kept, "Trainer's own save", own)


def _checkpoints() -> Iterator[tuple[float, float]]:
    """Yield the pause and the seconds until it is stored, for each of two checkpoints."""
    policy = {"everySteps": SAVED_STEP, "keep": 1}
    with under_paceline(f"{MODEL} distribute", 1, "Paceline", topology="AllReduce", checkpoint=policy) as run:
        done = 0
        for step in (SAVED_STEP, 2 * SAVED_STEP):
            usual = statistics.median(run.turn(1) for _ in range(step - 1 - done))
            started = time.monotonic()
            times = [run.turn(1) for _ in range(3)]
            done = step + 2
            while not any(f"step {step} is saved" in log.read_text() for log in run.folder.glob("run/logs/*.log")):
                run.check_alive()
                if time.monotonic() > started + LONGEST_SECONDS:
                    raise TimeoutError(f"step {step} was not saved:\n{run.log('paceline')}")
                time.sleep(0.05)
            yield sum(times) - len(times) * usual, time.monotonic() - started


def _stop_of_trainer() -> tuple[float, float]:
    """Stop a Trainer job after its own save. Return the seconds of Paceline's save, and those of the script's."""
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder:
        options = ["--workers=1", "--keep-progress", f"--run-dir={folder}/run"]
        command = [
            sys.executable,
            *PACELINE,
            "run",
            *options,
            "--",
            *TORCHRUN,
            str(SCRIPTS / "with_trainer.py"),
            folder,
        ]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, env=environment() | variables(1), **pipes) as job:
            output = ""
            while "Trainer saved in" not in output and (line := job.stdout.readline()):
                output += line
            job.terminate()
            output += job.stdout.read()
    found = re.search(r"Trainer saved in ([\d.]+) s.*paceline: saved step \d+ in ([\d.]+) s", output, re.DOTALL)
    if found is None:
        raise RuntimeError(f"the Trainer job did not save twice:\n{output}")
    return float(found[2]), float(found[1])


def _row(name: str, pause: float, stored: float, baseline: str, baseline_pause: float) -> str:
    return f"| {name} | {pause:.2f} | {stored:.1f} | {baseline} | {baseline_pause:.2f} | {pause / baseline_pause:.2f} |"
