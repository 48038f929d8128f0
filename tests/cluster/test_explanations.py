"""`kubectl describe` explains why a training has failed."""

import pytest

from tests.cluster.conftest import Trainings, training

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
DIFFERS = """
import datetime, torch, torch.distributed as dist
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=30))
dist.barrier() if dist.get_rank() == 1 else dist.all_reduce(torch.ones(8))
"""


def test_mismatched_collective_is_explained_after_its_timeout(trainings: Trainings) -> None:
    trainings.apply(training("differs", ["python", "-c", DIFFERS], workers=2, strategy="AllReduce", backoffLimit=0))
    status = trainings.wait("differs")
    assert status["phase"] == "Failed"
    events = trainings.kubectl("describe", "dt", "differs").partition("Events:")[2]
    for text in (status["message"], events):
        assert "worker-0 called all_reduce of 8 Float values (at <string>:4" in text
        assert "worker-1 called barrier" in text
