"""The time from a killed process to the next step, with pods that restart in place and with recreated pods.

On the cluster of `make cluster`. Two workers run an unmodified DDP script, after an init container of 30 s.
"""

import os
import re
import statistics
from collections.abc import Iterator
from typing import Any

from tests.cluster.conftest import API, IMAGE, Trainings, temporary_namespace, training, wait_for

REPEATS = 2
INIT_SECONDS = 30
NAME = "restart"
STRATEGIES = ("InPlace", "Recreate")
SCRIPT = """
import time, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(100_000):
    optimizer.zero_grad()
    model(torch.randn(32, 256)).square().mean().backward()
    optimizer.step()
    if step in (0, 20):
        print(f"step {step} at {time.time()}", flush=True)
    time.sleep(0.1)
"""
# The cluster has one node, so this time and those in the log are from one clock.
KILL = "date +%s.%N; kill -9 $(cat /proc/1/task/1/children)"


def manifest(strategy: str) -> dict[str, Any]:
    """Return the training with this restart strategy."""
    out = training(NAME, ["python", "-c", SCRIPT], workers=2, strategy="AllReduce", restartStrategy=strategy)
    init = {"name": "prepare", "image": IMAGE, "command": ["sleep", str(INIT_SECONDS)]}
    out["spec"]["workers"]["template"]["spec"]["initContainers"] = [init]
    return out


def step_times(trainings: Trainings, step: int) -> list[float]:
    """Return the times at which worker 0's current pod has made this step."""
    log = trainings.kubectl("logs", f"{NAME}-worker-0", "-c", "trainer", check=False)
    return [float(time) for time in re.findall(rf"^step {step} at (\S+)$", log, re.MULTILINE)]


def recovery_seconds(strategy: str) -> float:
    """Kill worker 1's process in a new training, and return the seconds until the next attempt's first step."""
    with temporary_namespace("restart-benchmark") as trainings:
        trainings.apply(manifest(strategy))
        trainings.until(NAME, reason="Training")
        wait_for(lambda: step_times(trainings, 20), "the first steps")
        killed = float(trainings.kubectl("exec", f"{NAME}-worker-1", "-c", "trainer", "--", "sh", "-c", KILL))
        trainings.until(NAME, attempt=1, reason="Training")  # Polling the log instead would take CPU time.
        (resumed,) = wait_for(lambda: [time for time in step_times(trainings, 0) if time > killed], "the next step")
    wait_for(lambda: not trainings.pods(NAME), "its pods to go")
    return float(resumed - killed)


def rows() -> Iterator[str]:
    """Yield the table. The strategies take turns."""
    times: dict[str, list[float]] = {strategy: [] for strategy in STRATEGIES}
    loads = []
    with API.running():
        for _ in range(REPEATS):
            for strategy in STRATEGIES:
                times[strategy].append(recovery_seconds(strategy))
                loads.append(os.getloadavg()[0])
    medians = {strategy: statistics.median(each) for strategy, each in times.items()}
    yield "| restartStrategy | Median (s) | Each run (s) | Relative to Recreate |"
    yield "|---|---|---|---|"
    for strategy, median in medians.items():
        each = ", ".join(f"{seconds:.1f}" for seconds in times[strategy])
        yield f"| {strategy} | {median:.1f} | {each} | {median / medians['Recreate']:.2f} |"
    yield f"\nLoad average after each run: {', '.join(f'{load:.1f}' for load in loads)}"
