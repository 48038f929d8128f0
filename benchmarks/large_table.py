"""A table on `meta` trains with RowWiseAdagrad on two servers, is saved, and is resumed by new processes.

The pause is the extra time of the steps around the save. The save lasts until the checkpoint's manifest is written, and
the resume from starting the processes to the end of their first step; the files may still be in the page cache. A sample
of the rows must be equal after the resume, and again some steps later, which depends on the optimizer's state.
"""

import argparse
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy
from numpy.typing import NDArray

from benchmarks.step_runs import WARM_UP_STEPS, Run
from benchmarks.table_runs import under_paceline
from paceline.training.checkpoint.commit import NOT_SAVED
from paceline_core.lifecycle.launch import NEWEST


@dataclass(frozen=True)
class Plan:
    """The size of a measurement. The checkpoint follows step `steps`."""

    table_bytes: int
    batch_size: int
    steps: int


FULL = Plan(table_bytes=8 << 30, batch_size=2048, steps=100)
TINY = Plan(table_bytes=16 << 20, batch_size=64, steps=10)
WIDTH = 64
WORKERS = 2
SERVERS = 2
OPTIMIZERS = 2  # `everySteps` counts the updates of each.
STEPS_AFTER_SAVE = 3
SAVE_TIMEOUT_SECONDS = 600
SAMPLE_FILE = "sample.npy"
Sample = NDArray[numpy.float32]


def rows(plan: Plan = FULL) -> Iterator[str]:
    """Yield the table. Raises RuntimeError if the resumed rows differ from the saved ones."""
    yield "| what | measured |"
    yield "|---|---|"
    yield f"| table, GiB | {plan.table_bytes / 2**30:.2f} |"
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as name:
        folder = Path(name)
        began = time.monotonic()
        with _training(plan, folder) as run:
            run.turn(1)
            yield f"| start to the first step, s | {time.monotonic() - began:.1f} |"
            early = _sample(run, folder)
            run.turn(WARM_UP_STEPS - 1)
            step = run.turn(plan.steps - WARM_UP_STEPS - 1)
            yield f"| step, ms | {1e3 * step:.1f} |"
            save_began = time.time()
            run.turn(1)
            saved = _sample(run, folder)
            run.turn(STEPS_AFTER_SAVE)
            # The servers write while the sample is read, so its few milliseconds are part of the pause.
            yield f"| pause for the save, s | {time.time() - save_began - (1 + STEPS_AFTER_SAVE) * step:.1f} |"
            continued = _sample(run, folder)
            manifest = _wait_for_manifest(run, folder)
            yield f"| whole save, s | {manifest.stat().st_mtime - save_began:.1f} |"
            yield f"| checkpoint, GiB | {sum(file.stat().st_size for file in manifest.parent.iterdir()) / 2**30:.2f} |"
            yield from _peaks(run, "training and saving")
        began = time.monotonic()
        with _training(plan, folder, NEWEST) as run:
            resumed = _sample(run, folder)
            run.turn(1)
            yield f"| resume to the first step, s | {time.monotonic() - began:.1f} |"
            run.turn(STEPS_AFTER_SAVE - 1)
            _check_equal(resumed, saved, "after the resume")
            _check_equal(_sample(run, folder), continued, f"{STEPS_AFTER_SAVE} steps after the resume")
            yield from _peaks(run, "resuming")
    if not (trained := _differing(early, saved)):
        raise RuntimeError("training has changed none of the sampled rows, so their equality proves nothing")
    yield f"| sampled rows, all equal after the resume | {len(saved):,} |"
    yield f"| of those, changed by training | {trained:,} |"


def _training(plan: Plan, folder: Path, resume: str | None = None) -> AbstractContextManager[Run]:
    settings: dict[str, Any] = {
        "rows": plan.table_bytes // (4 * WIDTH),
        "width": WIDTH,
        "batch_size": plan.batch_size,
        "sample_file": str(folder / SAMPLE_FILE),
    }
    checkpoint = {"everySteps": OPTIMIZERS * plan.steps, "to": str(folder)}
    return under_paceline("large_table_process", settings, "Synchronous", WORKERS, SERVERS, checkpoint, resume)


def _sample(run: Run, folder: Path) -> Sample:
    run.turn(0, counts=False)
    return numpy.load(folder / SAMPLE_FILE)


def _wait_for_manifest(run: Run, folder: Path) -> Path:
    deadline = time.monotonic() + SAVE_TIMEOUT_SECONDS
    while not (found := list(folder.glob("*/step-*/checkpoint.json"))):
        run.check_alive()
        log = run.log("server-0")
        if NOT_SAVED in log or time.monotonic() > deadline:
            raise RuntimeError(f"the checkpoint was not completed; server-0 says:\n{log[-2000:]}")
        time.sleep(0.1)
    return found[0]


def _peaks(run: Run, phase: str) -> Iterator[str]:
    for role in ("worker", "server"):
        if usage := run.usage(role):
            yield f"| peak of a {role} while {phase}, MiB | {usage.peak_bytes >> 20:,} |"


def _differing(first: Sample, second: Sample) -> int:
    return int((first != second).any(1).sum())


def _check_equal(found: Sample, expected: Sample, when: str) -> None:
    if count := _differing(found, expected):
        raise RuntimeError(f"{when}, {count} of {len(found)} sampled rows differ from those of the first run")


def main() -> None:
    """Measure a table of any size. To profile all processes, run this under `py-spy record --subprocesses`."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--tiny", action="store_true", help="only check that it runs")
    parser.add_argument("--gib", type=float, help="the table's size")
    asked = parser.parse_args()
    plan = TINY if asked.tiny else FULL
    if asked.gib:
        plan = replace(plan, table_bytes=int(asked.gib * 2**30))
    for row in rows(plan):
        print(row, flush=True)


if __name__ == "__main__":
    main()
