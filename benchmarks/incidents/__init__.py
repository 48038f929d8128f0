"""The seconds that a torchrun job loses to each kind of incident, under Paceline and under JobSet.

On the cluster of `make cluster`, after `tests/cluster/cluster rivals`; it takes about an hour. One job runs at a time,
with two workers on two of three nodes. Each incident hits rank 1 five times, halfway between two saves. JobSet gets the
restart strategy that is faster for that incident. `python -m benchmarks.incidents --help` shows how to run a part.
"""

import os
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import product
from pathlib import Path

from benchmarks.controllers import JobSet, jobset_command
from benchmarks.incidents import systems, trials
from benchmarks.incidents.systems import IN_PLACE, NODES, PACELINE, PLAIN, RECREATE, TRAINER, Workload
from benchmarks.incidents.trials import CRASH, DRAIN, GPU_FAULT, HANG, POWER_LOSS, RECOVERY_SECONDS, Loss
from tests.cluster.conftest import API, IMAGE, Trainings, images, inside, kubectl, temporary_namespace
from tests.support.cluster_nodes import control

REPEATS = 5
Plan = Sequence[tuple[Workload, str, Sequence[str]]]  # Each entry names a workload, a system and its incidents.
Results = Mapping[tuple[Workload, str, str], Sequence[Loss | None]]  # By workload, incident and system.
PLAN: Plan = (
    (PLAIN, PACELINE, (CRASH, HANG, DRAIN, POWER_LOSS, GPU_FAULT)),
    (PLAIN, IN_PLACE, (CRASH, HANG)),
    (PLAIN, RECREATE, (DRAIN, POWER_LOSS, GPU_FAULT)),
    (TRAINER, PACELINE, (CRASH, HANG, DRAIN)),
    (TRAINER, IN_PLACE, (CRASH, HANG)),
    (TRAINER, RECREATE, (DRAIN,)),
)
INCIDENTS = (CRASH, HANG, DRAIN, POWER_LOSS, GPU_FAULT)
WITH_COMPILER = f"""FROM {IMAGE}
USER 0:0
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends g++
USER 1000:1000
"""


@contextmanager
def _jobset_controller(folder: Path) -> Iterator[None]:
    kubectl("apply", "--server-side", "-f", str(JobSet.definitions[0]))
    with (folder / "jobset.log").open("w") as log:
        process = subprocess.Popen(inside(*jobset_command(folder)), stderr=log, start_new_session=True)
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGTERM)
        process.wait()


@contextmanager
def cluster(nodes: Sequence[str], image: str) -> Iterator[None]:
    """Add the nodes, with an image, and JobSet to the cluster."""
    # Pods cannot write bytecode into the packages of .venv, whereas an image has it.
    imports = "import sys; sys.dont_write_bytecode = False; from transformers import GPT2LMHeadModel, Trainer"
    subprocess.run([sys.executable, "-c", imports], check=True)
    with tempfile.TemporaryDirectory() as name, API.running(), _jobset_controller(Path(name)):
        if image == systems.IMAGE:
            Path(name, "Dockerfile").write_text(WITH_COMPILER)
            images("add", name, image)
        try:
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda node: control("node", "add", node, image), nodes))
            yield
        finally:
            for node in nodes:
                control("node", "remove", node)


@contextmanager
def namespace() -> Iterator[Trainings]:
    """Yield a new namespace whose pods may mount a hostPath volume."""
    with temporary_namespace("incidents") as trainings:
        kubectl(
            "label", "namespace", trainings.namespace, "pod-security.kubernetes.io/enforce=privileged", "--overwrite"
        )
        yield trainings


def measure(plan: Plan, repeats: int) -> Results:
    """Return the losses of each incident in the plan.

    The plan runs twice, with half of the repeats each time, so that a drift of the machine's speed hits every system.
    """
    results = defaultdict[tuple[Workload, str, str], list[Loss | None]](list)
    with cluster(NODES, systems.IMAGE), namespace() as trainings:
        for share, (workload, system, incidents) in product((repeats - repeats // 2, repeats // 2), plan):
            each = [incident for incident in incidents for _ in range(share)]
            for incident, loss in zip(each, trials.measure(system, workload, each, trainings), strict=True):
                results[workload, incident, system].append(loss)
    return results


def _summary(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.1f} ({min(values):.1f} to {max(values):.1f})" if values else "-"


def table(results: Results) -> Iterator[str]:
    """Yield the medians and ranges of the incidents from which the job has recovered."""
    recovered = f"Recovered within {RECOVERY_SECONDS} s"
    yield f"| Job | Incident | System | Until the first step (s) | Repeated steps (s) | Sum (s) | {recovered} |"
    yield "|---" * 7 + "|"
    for key in sorted(results, key=lambda key: (key[0].name, INCIDENTS.index(key[1]))):
        workload, incident, system = key
        losses = [loss for loss in results[key] if loss is not None]
        columns = (
            [loss.until_step for loss in losses],
            [loss.repeated for loss in losses],
            [loss.total for loss in losses],
        )
        cells = [workload.name, incident, system, *map(_summary, columns), f"{len(losses)} of {len(results[key])}"]
        yield f"| {' | '.join(cells)} |"


def rows() -> Iterator[str]:
    """Yield the table of the whole plan."""
    yield from table(measure(PLAN, REPEATS))
