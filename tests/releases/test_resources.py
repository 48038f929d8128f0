"""Today's operator takes over v1alpha1 resources, with the status and the pods that a released operator left."""

import copy
import json
import re
import time
from datetime import datetime, timedelta
from itertools import product
from typing import Any

import pytest
from kubernetes.aio import client

from paceline_core.lifecycle.injection import Injection
from paceline_operator.inputs.observed import DecisionSettings
from paceline_operator.settings import OperatorConfig
from tests.operator.api import KEY, Api, Operator, answer, finished, run, words
from tests.releases import FIXTURES, RELEASES
from tests.releases.stored_runs import lost

TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d")
UID_NUMBER = re.compile(r'"uid": "\w+-(\d+)"')
REWRITTEN = ("message", "conditions", "goodput", "observability")  # Prose, and figures that grow with time.
COMMAND_JOBS = sorted((file.parents[1].name, file.stem) for file in FIXTURES.glob("*/resources/Command*.json"))
# The number of pods with a copy of Paceline. In later releases, both workers have one, and the coordinator needs none.
COPIES_IN_0_4_0 = {("2fecea2f", "Command"): 0, ("2fecea2f", "CommandWithCopy"): 3}
UPGRADED = OperatorConfig(decisions=DecisionSettings(runtime=Injection("example/runtime:upgraded")))


def restore(api: Api, release: str, name: str) -> dict[str, Any]:
    """Load stored objects into the API server as if they were written just now, and return the status."""
    text = (FIXTURES / release / "resources" / f"{name}.json").read_text()
    age = timedelta(seconds=int(time.time() - json.loads(text)["time"]))
    stored = json.loads(TIMESTAMP.sub(lambda match: (datetime.fromisoformat(match[0]) + age).isoformat(), text))
    api.reserve_numbers(max(map(int, UID_NUMBER.findall(text))))
    api.trainings[KEY] = stored["training"]
    api.pods = stored["pods"]
    api.others = stored["others"]
    for objects in (api.trainings, api.pods, *api.others.values()):
        for item in objects.values():
            api.touch(item)
    return copy.deepcopy(api.status())


def pod_uids(api: Api) -> dict[str, str]:
    return {name: pod["metadata"]["uid"] for name, pod in api.pods.items()}


def conditions(status: dict[str, Any]) -> set[tuple[str, str, str]]:
    return {(each["type"], each["status"], each["lastTransitionTime"]) for each in status["conditions"]}


@pytest.mark.parametrize(("release", "name"), [*product(RELEASES, ["Running", "Succeeded", "Failed"]), *COMMAND_JOBS])
def test_upgrade_keeps_the_status_and_the_pods(release: str, name: str) -> None:
    async def test(api: Api, connection: client.ApiClient) -> None:
        before = restore(api, release, name)
        pods = pod_uids(api)
        operator = Operator(connection, UPGRADED)
        await operator.reconcile()
        if before["phase"] == "Running":
            api.answer = answer(before["step"])
            await operator.poll_until_step(before["step"])

        after = api.status()
        assert lost({key: value for key, value in before.items() if key not in REWRITTEN}, after) == []
        assert conditions(before) <= conditions(after)
        assert after["goodput"]["productiveSeconds"] >= before["goodput"]["productiveSeconds"]
        assert pod_uids(api) == pods
        assert [event for event in api.events if event[0] == "Warning"] == []

    run(test)


@pytest.mark.parametrize("release", RELEASES)
def test_running_training_succeeds_after_an_upgrade(release: str) -> None:
    async def test(api: Api, connection: client.ApiClient) -> None:
        restore(api, release, "Running")
        await finished(api, Operator(connection))
        assert (api.status()["phase"], api.status()["attempt"]) == ("Succeeded", 1)

    run(test)


@pytest.mark.parametrize("release", RELEASES)
def test_failures_under_the_released_operator_still_count(release: str) -> None:
    async def test(api: Api, connection: client.ApiClient) -> None:
        restore(api, release, "Running")
        api.end("digits-ps-0", code=1)
        await Operator(connection).reconcile()
        assert api.status()["phase"] == "Failed", "the stored status has used up backoffLimit"

    run(test)


@pytest.mark.parametrize(("release", "name"), COMMAND_JOBS)
def test_command_job_restarts_with_its_released_paceline_and_succeeds(release: str, name: str) -> None:
    async def test(api: Api, connection: client.ApiClient) -> None:
        restore(api, release, name)
        before = pod_uids(api)
        operator = Operator(connection, UPGRADED)
        api.end("digits-worker-1", code=1)
        await operator.reconcile()
        api.age(10)
        await operator.reconcile()

        assert pod_uids(api)["digits-worker-1"] != before["digits-worker-1"]
        runtimes = [each["image"] for pod in api.pods.values() for each in pod["spec"].get("initContainers", ())]
        assert runtimes == ["example/runtime:released"] * COPIES_IN_0_4_0.get((release, name), 2)

        api.start()
        await operator.reconcile()
        api.end("digits-worker-0", "digits-worker-1")
        api.end("digits-coordinator-0", message=words())
        await operator.reconcile()
        assert (api.status()["phase"], api.status()["attempt"]) == ("Succeeded", 1)

    run(test)
