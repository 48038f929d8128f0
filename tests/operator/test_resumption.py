"""Resuming from checkpoints: which attempts resume, and what the status shows."""

import json
from dataclasses import replace
from typing import Any

import pytest
from kubernetes.aio import client

from paceline_core.lifecycle.launch import NEWEST, ProcessSettings, Role
from paceline_core.status import CheckpointStatus
from paceline_operator.decisions import resumption
from paceline_operator.decisions.decide import decide
from paceline_operator.inputs import training_answer
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import ContainerExit
from paceline_operator.objects import pods
from tests.operator.api import Api, Operator, run, running
from tests.operator.builders import NOW, Scene, a_spec, a_subject, built_pod
from tests.support.operator_decide import settle
from tests.support.operator_pods import environment
from tests.support.operator_status import SLOW, status_of
from tests.support.operator_training_answer import progress_of

SAVES = {"everySteps": 50, "to": "/checkpoints"}
SAVED = CheckpointStatus(150, NOW, 12)
TOLD = {"step": 150, "time": NOW, "updates_since": 12, "failed": 2, "resumed_from": 100}


def saving(resume: str | None = None, **more: Any) -> dict[str, Any]:
    return a_spec(checkpoint=SAVES | ({"resume": resume} if resume else {}), **more)


@pytest.mark.parametrize(
    ("raw", "trained", "expected"),
    [
        (a_spec(), True, False),
        (saving(), False, False),
        (saving(), True, True),
        (saving("Never"), False, False),
        (saving("Auto"), False, True),
        (saving("Auto"), True, True),
    ],
)
def test_resume_depends_on_policy_and_earlier_training(raw: dict[str, Any], trained: bool, expected: bool) -> None:
    assert resumption.resumes(Scene(raw, trained=trained).observed) is expected


@pytest.mark.parametrize(("role", "name"), [(Role.WORKER, "trainer"), (Role.SERVER, "server")])
@pytest.mark.parametrize("resumes", [True, False])
def test_every_pod_gets_the_resume_flag(role: Role, name: str, resumes: bool) -> None:
    launch = ProcessSettings.from_environment(environment(built_pod(a_subject(saving()), role, 0, 1, 0, resumes), name))
    assert launch is not None
    assert launch.resume == (NEWEST if resumes else None)


@pytest.mark.parametrize("joined", [True, False])
@pytest.mark.parametrize("suspended", [True, False])
def test_resume_never_resumes_only_after_own_progress(joined: bool, suspended: bool) -> None:
    """If no attempt has trained yet, the folder can hold only another training's checkpoints."""
    scene = Scene(saving(), joined=joined).running()
    if suspended:
        scene.state = replace(scene.state, suspended=True)
    else:
        scene.fail("ps-0")
        settle(scene)
        scene.now += 10
    scene.pods.clear()
    settle(scene)
    assert scene.state.attempt == 1
    assert (scene.state.trained, scene.state.joined) == (joined, False)
    assert resumption.resumes(scene.observed) is joined
    assert PersistedState.from_status(scene.state.to_status()).trained is joined
    assert scene.state.next_attempt(scene.now, 2).trained is joined, "and so on"


def test_status_keeps_the_latest_reported_checkpoint() -> None:
    scene = Scene(saving()).running()
    first = status_of(scene, replace(SLOW, checkpoint=SAVED))
    assert first["checkpoint"] == {
        "step": 150,
        "time": "1970-01-12T13:46:40Z",
        "updatesSince": 12,
        "failedSaves": 0,
    }
    scene.state = replace(scene.state, attempt=1)
    assert status_of(scene, None, first)["checkpoint"] == first["checkpoint"], "in a new attempt too"
    assert status_of(scene, SLOW, first)["checkpoint"] == first["checkpoint"], "an answer without it"
    none = status_of(scene, replace(SLOW, checkpoint=CheckpointStatus(failed=1)), first)
    assert none["checkpoint"] == {"failedSaves": 1}
    assert "checkpoint" not in status_of(Scene().running(), replace(SLOW, checkpoint=SAVED)), "it saves none"


@pytest.mark.parametrize(
    ("raw", "report", "expected"),
    [
        (a_spec(), None, "The training restarts from the beginning"),
        (saving(), None, "The training restarts from the beginning, because no checkpoint has been saved yet"),
        (
            saving(),
            CheckpointStatus(failed=3),
            "The training restarts from the beginning, because no checkpoint has been saved yet",
        ),
        (saving("Auto"), None, "The training resumes from its latest checkpoint, if there is one"),
        (saving(), SAVED, "The training resumes from the checkpoint at step 150"),
    ],
)
def test_restart_message_names_the_resume_point(
    raw: dict[str, Any], report: CheckpointStatus | None, expected: str
) -> None:
    scene = Scene(raw).running()
    before = status_of(scene, replace(SLOW, checkpoint=report))
    scene.change("ps-0", terminating=scene.now + 30)
    settle(scene)
    new_status = status_of(scene, None, before)
    assert (new_status["phase"], new_status["reason"]) == ("Restarting", "PodDeleted")
    assert new_status["message"] == (
        f"ps-0: its pod was deleted. {expected}: restart 1 (0 of 3 restarts allowed by runPolicy.backoffLimit used)"
    )


def test_failed_servers_checkpoint_overrides_the_last_poll() -> None:
    scene = Scene(saving()).running()
    before = status_of(scene, replace(SLOW, checkpoint=SAVED))
    details = {"kind": "PeerLost", "message": "worker-1 was lost", "victim": True, "checkpoint": TOLD | {"step": 200}}
    scene.fail("worker-1").fail("ps-0", details=details)
    settle(scene)
    assert "from the checkpoint at step 200:" in status_of(scene, None, before)["message"]


def test_terminated_servers_checkpoint_overrides_last_poll() -> None:
    scene = Scene(saving()).running()
    before = status_of(scene, replace(SLOW, checkpoint=SAVED))
    scene.change("worker-1", terminating=scene.now + 30)
    settle(scene)
    scene.change(
        "ps-0", end=ContainerExit(0, details={"summary": {"checkpoint": TOLD | {"step": 163, "updates_since": 0}}})
    )
    message = status_of(scene, None, before)["message"]
    assert "resumes from the checkpoint at step 163: restart 1 (0 of 3" in message


def test_resumed_and_suspended_messages_name_the_checkpoint() -> None:
    scene = Scene(saving()).running()
    before = status_of(scene, replace(SLOW, checkpoint=replace(SAVED, resumed_from=100)))
    assert before["message"] == "all workers are training; this attempt resumed from the checkpoint at step 100"
    assert status_of(scene, None, before)["message"] == before["message"], "an operator that was just started"
    scene = Scene(saving(runPolicy={"suspend": True}), suspended=True)
    suspended = status_of(scene, None, before)
    assert suspended["message"] == (
        "runPolicy.suspend is true: set it to false to run the training, which resumes from the checkpoint at step 150"
    )


SAID: dict[str, Any] = {"workers": [{"worker": 0}], "verdict": None, "missing": []}


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (TOLD, CheckpointStatus(150, NOW, 12, 2, 100)),
        ({"step": None, "time": None, "updates_since": None, "failed": 0, "resumed_from": None}, CheckpointStatus()),
        (None, None),
        (7, None),
        ({"step": -1}, None),
        ({"step": True}, None),
        ({"step": "150"}, None),
        ({"step": 1, "failed": "many"}, None),
        ({"step": 1, "time": 1e300}, CheckpointStatus(1)),
    ],
)
def test_checkpoint_report_from_a_pod_is_validated(report: Any, expected: CheckpointStatus | None) -> None:
    parsed = progress_of(SAID | {"checkpoint": report}, NOW).checkpoint
    assert parsed == expected
    scene = Scene(saving()).running().fail("ps-0", details={"kind": "PeerLost", "checkpoint": report})
    assert training_answer.checkpoint_at_failure(scene.observed.pods) == expected


def test_checkpoint_report_equality_ignores_updates_since() -> None:
    assert replace(SAVED, updates_since=13) == SAVED
    assert replace(SLOW, checkpoint=SAVED) != replace(SLOW, checkpoint=replace(SAVED, step=200))


MOUNT = {"name": "work", "mountPath": "/checkpoints"}
CLAIM = {"name": "work", "persistentVolumeClaim": {"claimName": "work"}}
WHERE = "spec.checkpoint.to: /checkpoints/a is"


def servers(mount: dict[str, Any] | None = None, volume: dict[str, Any] = CLAIM) -> dict[str, Any]:
    container = {"name": "server", "volumeMounts": [mount] if mount else []}
    return {"template": {"spec": {"containers": [container], "volumes": [volume]}}}


@pytest.mark.parametrize(
    ("given", "to", "message"),
    [
        (
            {},
            None,
            "spec.checkpoint.to: is required in a cluster: use a folder on a volume that is mounted by the servers "
            "(spec.parameterServer.template, container `server`)",
        ),
        (
            {},
            "/checkpoints/a",
            f"{WHERE} on no volume of the servers: mount one there in spec.parameterServer.template, "
            "container `server`",
        ),
        (servers(), "/checkpoints/a", f"{WHERE} on no volume of the servers"),
        (servers(MOUNT), "/checkpoints/a", None),
        (servers(MOUNT), "/checkpoints", None),
        (servers(MOUNT), "/checkpoints/", None),
        (servers(MOUNT | {"mountPath": "/checkpoints/"}), "/checkpoints/a", None),
        ({}, "s3://bucket/some/where", None),
        (servers(MOUNT), "/checkpoints2", "/checkpoints2 is on no volume"),
        (servers(MOUNT), "/checkpoints/../tmp", "is on no volume"),
        (
            servers(MOUNT | {"readOnly": True}),
            "/checkpoints/a",
            f"{WHERE} on the volume work, which is mounted readOnly by the servers",
        ),
        (
            servers(MOUNT, {"name": "work", "emptyDir": {}}),
            "/checkpoints/a",
            f"{WHERE} on the volume work, an emptyDir, which is deleted with its pod: use a persistentVolumeClaim",
        ),
    ],
)
def test_checkpoint_folder_must_be_on_a_server_volume(
    given: dict[str, Any], to: str | None, message: str | None
) -> None:
    raw = a_spec(checkpoint={"everySteps": 5} | ({"to": to} if to else {}))
    raw["parameterServer"] |= given
    problems = "; ".join(pods.problems(a_subject(raw)))
    assert problems == "" if message is None else message in problems


@pytest.mark.parametrize(
    ("strategy", "member", "role"),
    [("Synchronous", "parameterServer", Role.SERVER), ("AllReduce", "allReduce", Role.COORDINATOR)],
)
def test_object_store_credentials_come_from_server_template(strategy: str, member: str, role: Role) -> None:
    raw = a_spec(strategy=strategy, checkpoint={"everySteps": 5, "to": "s3://bucket/some"})
    raw["workers"]["template"]["spec"]["serviceAccountName"] = "saves"
    plain = built_pod(a_subject(raw), role, 0, 0, 0)["spec"]
    assert plain["serviceAccountName"] == "saves", "without a template of their own"
    secret = [{"secretRef": {"name": "s3-credentials"}}]
    raw.setdefault(member, {})["template"] = {"spec": {"containers": [{"name": "server", "envFrom": secret}]}}
    assert pods.problems(a_subject(raw)) == []
    (server,) = built_pod(a_subject(raw), role, 0, 0, 0)["spec"]["containers"]
    (trainer,) = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)["spec"]["containers"]
    assert server["envFrom"] == [*secret, {**secret[0], "prefix": "PACELINE_SECRET_"}]  # The copy is for masking.
    assert server["image"] == trainer["image"]
    assert "envFrom" not in trainer


def test_all_reduce_needs_checkpoint_volume_on_all_pods() -> None:
    raw = a_spec(strategy="AllReduce", checkpoint={"everySteps": 5, "to": "/checkpoints"})
    message = "on no volume of the coordinator: mount one there in spec.allReduce.template, container `server`"
    assert message in str(pods.problems(a_subject(raw)))
    raw["allReduce"] = servers(MOUNT)
    message = "on no volume of the workers: mount one there in spec.workers.template, container `trainer`"
    assert message in str(pods.problems(a_subject(raw)))
    pod = raw["workers"]["template"]["spec"]
    pod["containers"][0]["volumeMounts"], pod["volumes"] = [MOUNT], [CLAIM]
    assert pods.problems(a_subject(raw)) == []


def test_parameter_server_workers_need_no_checkpoint_volume() -> None:
    raw = saving()
    raw["parameterServer"] |= servers(MOUNT)
    worker = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)["spec"]
    assert "work" not in {v["name"] for v in worker["volumes"]}
    server = built_pod(a_subject(raw), Role.SERVER, 0, 0, 0)["spec"]
    assert CLAIM in server["volumes"]
    assert MOUNT in server["containers"][0]["volumeMounts"]


def test_resume_auto_creates_all_pods() -> None:
    scene = Scene(saving("Auto"))
    assert len(decide(scene.observed).create) == 3


def resume_setting(pod: dict[str, Any]) -> str | None:
    """Return the checkpoint that a pod is set to resume from."""
    launch = ProcessSettings.from_environment(environment(pod, pod["spec"]["containers"][0]["name"]))
    assert launch is not None
    return launch.resume


@pytest.mark.usefixtures("delayed")
@pytest.mark.parametrize("was_polled", [True, False])
def test_restarted_pods_resume_from_the_newest_checkpoint(was_polled: bool) -> None:
    """This also holds if no poll succeeded and only the termination message names a checkpoint."""

    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        mounted = {"strategy": "Synchronous", **servers(MOUNT)}
        api.create(checkpoint=SAVES, parameterServer=mounted)
        if was_polled:
            await running(api, operator)
        else:
            await operator.reconcile()
            api.start()
            await operator.reconcile()
        assert {resume_setting(pod) for pod in api.pods.values()} == {None}
        left = {"kind": "PeerLost", "message": "worker-1 was lost", "victim": True, "checkpoint": TOLD}
        api.end("digits-worker-1", code=1)
        api.end("digits-ps-0", code=1, message=json.dumps({} if was_polled else left))
        await operator.reconcile()
        status = api.status()
        assert status["phase"] == "Restarting"
        assert ("from the checkpoint at step 150" in status["message"]) is not was_polled
        api.age(10)
        await operator.reconcile(8)
        assert len(api.pods) == 3
        assert {resume_setting(pod) for pod in api.pods.values()} == {NEWEST}
        assert api.status()["trained"] is True

    run(test)


def test_batch_needed_error_restarts_worker_with_a_dry_run() -> None:
    spec = {**a_spec(), "checkpoint": {"everySteps": 10, "to": "s3://bucket/x"}}
    scene = Scene(spec, joined=True).running()
    scene.replaceable, scene.reported_at = frozenset({0, 1}), scene.now + 1
    assert not resumption.needs_dry_run(scene.observed)
    scene.fail("worker-1", details={"kind": "BatchNeeded", "message": "no batch", "victim": False})
    scene.state = decide(scene.observed).state
    (failure,) = scene.state.failures
    assert (failure.scope, failure.reason, failure.message) == ("worker-1", "BatchNeeded", "worker-1: no batch")
    assert scene.state.restarts_by_reason == {"worker": {"batch": 1}}
    assert resumption.needs_dry_run(scene.observed)


def test_damaged_checkpoint_restarts_all_pods_without_counting():
    spec = a_spec(checkpoint={"everySteps": 10, "to": "s3://bucket/x"}, runPolicy={"backoffLimit": 0})
    scene = Scene(spec, joined=True).running()
    scene.replaceable, scene.reported_at = frozenset({0, 1}), scene.now + 1
    scene.fail("worker-0", details={"kind": "PeerLost", "message": "the ring broke", "victim": True})
    scene.fail("worker-1", details={"kind": "CheckpointSkipped", "message": "x: is corrupt", "victim": False})
    state = decide(scene.observed).state
    assert (state.broken.reason, state.restarts, state.result, state.nodes) == ("CheckpointSkipped", 0, None, ())
