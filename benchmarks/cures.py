"""Measure the share of a predicted cost that following the advice wins back. Each figure is from one run."""

import json
import subprocess
from collections.abc import Iterator

from benchmarks.runs import environment, last_json, launched
from benchmarks.slowed_scripts import script

STEPS = 150
# By scenario: its cause, the workers, and the setting of the workers that cures it, if any.
CURES = {
    "lengths": ("uneven_batches", 4, {}),
    "heap": ("garbage_collection", 2, {"collectGarbageEverySteps": 100}),
    "all loaders": ("data", 4, {}),
}


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| cause | predicted cost | step before (ms) | step after (ms) | won back, of the prediction |"
    yield "|---|---|---|---|---|"
    for scenario, (cause, workers, setting) in CURES.items():
        before, costs = _run(script("plain loop", scenario, workers, STEPS), workers, {})
        after, _ = _run(script("plain loop", scenario, workers, STEPS, is_cured=True), workers, setting)
        won = f"{(1 - after / before) / costs[cause]:.0%}" if cause in costs else "not found"
        yield f"| {cause} | {costs.get(cause, 0):.0%} | {1e3 * before:.0f} | {1e3 * after:.0f} | {won} |"


def _run(text: str, workers: int, setting: dict[str, int]) -> tuple[float, dict[str, float]]:
    """Return a ring's mean step time, and the cost of each cause."""
    command, folder = launched(text, workers, "AllReduce", setting, None, 0)
    (folder / "go").touch()
    subprocess.run(command, env=environment(), check=True, stdout=subprocess.DEVNULL)
    findings = json.loads((folder / "run/result.json").read_text())["findings"]
    step = last_json((folder / "run/logs/worker-0.log").read_text())["step"]
    return step, {finding["cause"]: finding["cost"] for finding in findings}
