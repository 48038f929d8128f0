"""A pod that is slow to start is waited for, and is not charged to the script."""

from typing import Any

import pytest

from tests.cluster.conftest import IMAGE, Trainings, linear, training, wait_for
from tests.support.cluster_trouble import explained

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
LINEAR = ["python", "-c", linear(steps=10)]
NATIVE = (
    "import torch.distributed as dist; dist.init_process_group('gloo'); dist.barrier(); dist.destroy_process_group()"
)
# Holds one worker until the test creates a file in the container.
FETCH = 'test "$(cat /etc/hostname)" != "$0" || until test -e /tmp/fetched; do sleep 0.2; done'


@pytest.mark.parametrize(
    ("strategy", "command", "slow"),
    [
        pytest.param("Synchronous", LINEAR, "worker-1", id="Synchronous"),
        pytest.param("Asynchronous", LINEAR, "worker-0", id="Asynchronous", marks=pytest.mark.sweep),
        pytest.param("AllReduce", LINEAR, "worker-1", id="AllReduce", marks=pytest.mark.sweep),
        pytest.param("AllReduce", ["python", "-c", NATIVE], "worker-1", id="native", marks=pytest.mark.sweep),
    ],
)
def test_slow_init_container_causes_no_restart(
    trainings: Trainings, strategy: str, command: list[str], slow: str
) -> None:
    name = f"fetching-{slow}"
    manifest = training("fetching", command, workers=2, strategy=strategy, backoffLimit=0, startTimeoutSeconds=15)
    fetch = {"name": "fetch", "image": IMAGE, "command": ["sh", "-c", FETCH, name]}
    manifest["spec"]["workers"]["template"]["spec"]["initContainers"] = [fetch]
    trainings.apply(manifest)

    message = f"2 of 3 pods have started; not started: {slow} (its init container fetch is running)"

    def waits(retries: int) -> dict[str, Any] | None:
        status = trainings.status("fetching")
        assert status.get("phase") != "Failed", status["message"]
        named = status.get("message") == message
        return status if named and status.get("slowStarts", 0) >= retries else None

    def uid() -> str:
        return next(p["metadata"]["uid"] for p in trainings.pods("fetching") if p["metadata"]["name"] == name)

    wait_for(lambda: waits(0), "the status to name the slow pod")
    first = uid()
    explained(wait_for(lambda: waits(1), "the others to time out and be recreated"))
    # The file ends the container, which may cut this command short.
    trainings.kubectl("exec", name, "-c", "fetch", "--", "touch", "/tmp/fetched", check=False)

    status = trainings.wait("fetching")
    assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 0, 0), status["message"]
    assert uid() == first, "the slow pod was kept"
    assert "SlowStart" in trainings.kubectl("describe", "dt", "fetching")
