"""The disruptions that test_checkpoints.py omits: pods of each role are deleted, run out of memory or freeze."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import Trainings, checkpoint_volume, container_of, wait_for
from tests.support.cluster_checkpoints import (
    NAME,
    a_training,
    as_ring,
    out_of_memory,
    saved,
    sha,
    stopped,
    taken_by_a_user,
    undisturbed,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.sweep]
Take = Callable[[Trainings, str], None]
ROWS = [
    *(
        (mode, replica, take)
        for mode, replica in (("Synchronous", "ps-1"), ("AllReduce", "coordinator-0"))
        for take in (out_of_memory, stopped)
    ),
    *(
        ("Asynchronous", replica, take)
        for replica in ("worker-1", "ps-0")
        for take in (taken_by_a_user, out_of_memory, stopped)
    ),
]


def within_a_gibibyte(mode: str) -> dict[str, Any]:
    """Return a training in which every pod has a memory limit of 1 GiB."""
    manifest = a_training(epochs=15, steps=40, servers=2, resume="Never")
    servers = manifest["spec"]["parameterServer"]
    for container in (container_of(manifest), *servers["template"]["spec"]["containers"]):
        container["resources"] = {"limits": {"memory": "1Gi"}}
    if mode == "AllReduce":
        return as_ring(manifest)
    servers["strategy"] = mode
    if mode == "Asynchronous":
        container_of(manifest)["command"] += ["--lr", "0.02", "--momentum", "0.5"]
    return manifest


@pytest.mark.parametrize(("mode", "replica", "take"), ROWS)
def test_training_recovers_from_losing_each_role(
    trainings: Trainings, tmp_path: Path, mode: str, replica: str, take: Take
) -> None:
    manifest, restarts_all = within_a_gibibyte(mode), replica.startswith("ps")
    with checkpoint_volume(trainings):
        trainings.apply(manifest)
        before = wait_for(lambda: saved(trainings), "a checkpoint")
        take(trainings, replica)
        status = trainings.wait(NAME)
        assert status["phase"] == "Succeeded", status
        assert [failure["replica"] for failure in status["failures"]] == [replica], status
        assert (status["attempt"], status["restarts"]) == (restarts_all, take is not taken_by_a_user), status
        assert (status["failures"][0]["reason"] == "OutOfMemory") == (take is out_of_memory), status
        assert status["checkpoint"].get("resumedFrom", 0) >= before * restarts_all
        if mode == "Asynchronous":
            (accuracy,) = re.findall(r"test accuracy ([\d.]+)%", trainings.kubectl("logs", f"{NAME}-worker-0"))
            assert float(accuracy) > 97
        else:
            assert sha(trainings) == undisturbed(manifest, tmp_path)
