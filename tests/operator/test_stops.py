"""The status and the record after a drain or a suspension, through a reconciler and a fake API server."""

import json
from typing import Any

import msgspec
import pytest

from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin
from paceline_core.reporting.timestamps import text
from paceline_core.story import events
from paceline_operator import clock
from paceline_operator.inputs.persisted_state import DRAIN_SECONDS
from paceline_operator.observability import metrics
from paceline_operator.observability.training_series import series
from tests.operator.api import KEY, Api, Operator, run, running, words

COORDINATOR = "digits-coordinator-0"
WORKERS = ("digits-worker-0", "digits-worker-1")


def create_ring(api: Api, launcher: str) -> None:
    api.create(strategy="AllReduce")["spec"]["workers"]["launcher"] = launcher


def evict(api: Api, name: str) -> None:
    pod = api.pods[name]
    pod["metadata"] |= {"deletionTimestamp": text(clock.now() + 30), "deletionGracePeriodSeconds": 30}
    condition = {"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI", "message": "evicting"}
    pod["status"]["conditions"].append(condition | {"lastTransitionTime": text(clock.now())})
    api.touch(pod)


@pytest.mark.parametrize("launcher", ["Paceline", "Command"])
@pytest.mark.parametrize(
    ("seconds", "workers_end", "replicas"),
    [
        (1, "evicted", ["worker-0"]),
        (DRAIN_SECONDS + 2, "evicted", ["coordinator-0", "worker-0"]),
        (1, "crashed", ["coordinator-0", "worker-0"]),
        (1, None, ["coordinator-0"]),
    ],
)
def test_drain_that_begins_with_the_coordinator_is_one_incident(
    launcher: str, seconds: float, workers_end: str | None, replicas: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(api: Api, api_client: Any) -> None:
        operator = Operator(api_client)
        sent = []
        follow = operator.links.follow
        monkeypatch.setattr(operator.links, "follow", lambda *given: sent.append(given[3]) or follow(*given))
        create_ring(api, launcher)
        await running(api, operator)
        now = clock.now()
        monkeypatch.setattr(clock, "now", lambda: now)
        evict(api, COORDINATOR)
        await operator.reconcile()
        assert [failure["replica"] for failure in api.status()["failures"]] == ["coordinator-0"]
        now += seconds
        await operator.reconcile()
        if workers_end == "evicted":
            evict(api, WORKERS[0])
        elif workers_end == "crashed":
            api.end(WORKERS[0], code=1)
        await operator.reconcile()
        now += 2 * DRAIN_SECONDS
        await operator.reconcile()

        assert [each.replica for each in events.of_status(api.status()).incidents] == replicas
        assert [each.replica for each in events.merged(*sent).incidents] == replicas  # As a record keeps them.
        exported = [value for metric, _, value in series("uid", api.status()) if metric is metrics.INCIDENTS]
        assert sum(exported) == len(replicas)

    run(test)


def progress(step: int) -> Any:
    return msgspec.to_builtins(AttemptProgress(id="a", origin=StepOrigin.NEW, step=step, seconds=step / 100))


@pytest.mark.parametrize(
    ("launcher", "control_server", "message", "step"),
    [
        ("Command", COORDINATOR, json.dumps({"progress": progress(30)}), 30),
        ("Command", COORDINATOR, "", 10),
        ("Paceline", COORDINATOR, words(30), 30),
        (None, "digits-ps-0", words(30), 30),
    ],
    ids=["command", "killed coordinator", "ring", "servers"],
)
def test_suspended_training_shows_its_last_step(launcher: str | None, control_server: str, message: str, step: int):
    async def test(api: Api, api_client: Any) -> None:
        operator = Operator(api_client)
        create_ring(api, launcher) if launcher else api.create()
        await running(api, operator, **({"progress": progress(10), "ranks": 2} if launcher == "Command" else {}))
        evict(api, control_server)
        api.end(control_server, code=143, message=message)
        ended = api.pods[control_server]
        api.change("runPolicy.suspend", True)
        operator.cache.record_pod(KEY, ended)  # Only the watch sees it, because the kubelet removes the pod at once.
        api.pods.clear()
        for each in (operator, Operator(api_client)):
            await each.reconcile()
            status = api.status()
            assert (status["phase"], status["step"], status["progress"]) == ("Suspended", step, f"{step / 40:.0%}")

    run(test)
