"""The time from `kubectl apply` to the first step, with Paceline in the image and with a copy of it.

On the cluster of `make cluster`, whose node has all images. One server and two workers train one layer.
"""

import re
import statistics
import time
from collections.abc import Iterator
from typing import Any

from tests.cluster.conftest import API, images, in_image, temporary_namespace, training, wait_for

REPEATS = 3
NAME = "start"
BUILT_IN = "Paceline in the image"
WAYS = {BUILT_IN: None, "injectPaceline: Always": "Always", "injectPaceline: Auto": "Auto"}
SCRIPT = """
import time, torch, paceline
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
model(torch.randn(4)).backward()
optimizer.step()
print(f"first step at {time.time()}", flush=True)
"""


def manifest(policy: str | None) -> dict[str, Any]:
    """Return the training, in an image without Paceline unless `policy` is None."""
    out = training(NAME, ["python", "-c", SCRIPT], workers=2)
    if policy is not None:
        in_image(out)["spec"]["injectPaceline"] = policy
    return out


def start_seconds(policy: str | None) -> float:
    """Return the seconds to the first step. The cluster has one node, so both times are from one clock."""
    with temporary_namespace("injection-benchmark") as trainings:
        applied = time.time()
        trainings.apply(manifest(policy))
        trainings.until(NAME, phase="Succeeded")
        (stepped,) = re.findall(r"first step at (\S+)", trainings.log(f"{NAME}-worker-0"))
    wait_for(lambda: not trainings.pods(NAME), "its pods to go")
    return float(stepped) - applied


def rows() -> Iterator[str]:
    """Yield the table. The three ways take turns."""
    images("stock")
    times: dict[str, list[float]] = {way: [] for way in WAYS}
    with API.running():
        for _ in range(REPEATS):
            for way, policy in WAYS.items():
                times[way].append(start_seconds(policy))
    medians = {way: statistics.median(each) for way, each in times.items()}
    yield "| Pods | Median (s) | Each run (s) | Later than built in (s) |"
    yield "|---|---|---|---|"
    for way, median in medians.items():
        each = ", ".join(f"{seconds:.1f}" for seconds in times[way])
        yield f"| {way} | {median:.1f} | {each} | {median - medians[BUILT_IN]:.1f} |"
