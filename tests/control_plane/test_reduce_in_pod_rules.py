"""The API server accepts and refuses `reduceInPod` as a local run does."""

import asyncio
from typing import Any

import pytest

from paceline_core.spec import LOCAL_STEPS_REDUCE_IN_POD, REDUCE_IN_POD_RESTARTS_ALL
from paceline_operator.objects import labels
from tests.control_plane.admin import TRAININGS, Refused
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.life import SAVED
from tests.operator.builders import a_spec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    ("servers", "workers", "refusal"),
    [
        ({}, {}, None),
        ({"strategy": "Asynchronous"}, {}, None),
        ({"strategy": "LocalSteps", "reduceInPod": False}, {}, None),
        ({"strategy": "LocalSteps"}, {}, LOCAL_STEPS_REDUCE_IN_POD),
        ({"replicas": 2, "replication": 1}, {}, REDUCE_IN_POD_RESTARTS_ALL),
        ({}, {"minReplicas": 1}, REDUCE_IN_POD_RESTARTS_ALL),
    ],
    ids=["Synchronous", "Asynchronous", "off", "LocalSteps", "replication", "minReplicas"],
)
def test_reduce_in_pod_is_refused_only_where_it_cannot_work(
    plane: ControlPlane, servers: dict[str, Any], workers: dict[str, Any], refusal: str | None
) -> None:
    spec = a_spec(parameterServer={"reduceInPod": True} | servers, checkpoint=SAVED)
    spec["workers"] |= workers
    kind = {"apiVersion": f"{labels.GROUP}/{labels.VERSION}", "kind": labels.KIND}

    async def create() -> Any:
        async with plane.admin() as admin:
            path = TRAININGS.format("default") + "?dryRun=All"
            return await admin.create(path, {**kind, "metadata": {"name": "digits"}, "spec": spec})

    if refusal is None:
        assert asyncio.run(create())["spec"]["parameterServer"] == spec["parameterServer"]
    else:
        with pytest.raises(Refused, match=refusal):
            asyncio.run(create())
