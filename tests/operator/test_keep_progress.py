"""`runPolicy.keepProgress` gives pods time to save, and no survivor waits out that time for a peer that is gone."""

from dataclasses import replace

import pytest

from paceline_core.lifecycle.launch import Role
from paceline_core.spec import TrainingSpec
from paceline_operator.inputs.pod_view import ContainerExit, Trouble
from paceline_operator.objects.node_preferences import DO_NOT_EVICT
from tests.operator.api import Operator, answer, run, running
from tests.operator.builders import a_spec, a_subject, built_pod
from tests.operator.test_in_place import stops
from tests.operator.test_lost_nodes import Nodes
from tests.support.operator_decide import names, settle


def keeping(grace=None, **policy):
    raw = a_spec(2, strategy="AllReduce") | {"runPolicy": {"keepProgress": True, **policy}}
    raw["workers"]["launcher"] = "Command"
    if grace is not None:
        raw["workers"]["template"]["spec"]["terminationGracePeriodSeconds"] = grace
    return raw


def scene_of(**policy):
    scene = Nodes("Command")
    scene.spec = TrainingSpec.model_validate(keeping(**policy))
    return scene


@pytest.mark.parametrize("role", [Role.WORKER, Role.COORDINATOR])
@pytest.mark.parametrize(("grace", "expected"), [(None, 600), (45, 45), (0, 0)])
def test_pods_get_ten_minutes_unless_the_template_has_a_grace_period(role, grace, expected):
    pod = built_pod(a_subject(keeping(grace)), role, 0, 0, 0)
    assert pod["spec"]["terminationGracePeriodSeconds"] == expected
    assert DO_NOT_EVICT.items() <= pod["metadata"]["annotations"].items()


def test_parameter_servers_are_refused_with_the_alternative():
    with pytest.raises(ValueError, match="remove it, and set `checkpoint`"):
        TrainingSpec.model_validate(a_spec(2) | {"runPolicy": {"keepProgress": True}})


@pytest.mark.parametrize("fate", ["node lost", "killed"])
def test_survivor_of_a_drain_has_its_grace_period_cut_once_its_peer_is_gone(fate):
    scene = scene_of()
    scene.change("worker-1", terminating=scene.now + 600, taken=scene.now, disruption=Trouble("Evicted", "a drain"))
    decision = settle(scene)
    assert stops(decision) == {"worker-0": 600}
    scene.give_orders(decision)
    scene.now += 25
    if fate == "killed":
        scene.change("worker-1", phase="Failed", end=ContainerExit(137), finished=scene.now)
    assert stops(settle(scene.lose("c") if fate == "node lost" else scene)) == {"worker-0": 5}


def test_survivors_of_a_crash_are_deleted_with_a_short_grace_period():
    scene = scene_of(restartStrategy="Recreate")
    scene.change("worker-1", phase="Failed", end=ContainerExit(1), finished=scene.now)
    decision = settle(scene)
    assert ("worker-0" in names(decision), decision.delete_grace) == (True, 30)


def test_suspension_is_cut_short_once_a_worker_is_killed():
    scene = scene_of(suspend=True)
    assert settle(scene).delete_grace is None
    scene.pods = {name: replace(pod, terminating=scene.now + 600) for name, pod in scene.pods.items()}
    assert not settle(scene).delete
    scene.change("worker-1", phase="Failed", end=ContainerExit(137), finished=scene.now)
    decision = settle(scene)
    assert ("worker-0" in names(decision), decision.delete_grace) == (True, 30)


@pytest.mark.parametrize(
    ("policy", "own", "while_kept"),
    [
        ({}, {}, {}),
        ({}, {"karpenter.sh/do-not-disrupt": "true"}, {"karpenter.sh/do-not-disrupt": "true"}),
        ({"protectFromAutoscalers": True}, {}, DO_NOT_EVICT),
    ],
)
def test_pods_are_protected_from_autoscalers_while_progress_is_not_kept(policy, own, while_kept):
    async def test(api, api_client):
        async def protection_after(step, **more):
            api.answer = answer(step, **more)
            await operator.poll_until_step(step)
            await operator.reconcile()
            return dict(api.pods["digits-worker-1"]["metadata"]["annotations"].items() & DO_NOT_EVICT.items())

        operator = Operator(api_client)
        spec = api.create(strategy="AllReduce", runPolicy={"keepProgress": True, **policy})["spec"]
        spec["workers"]["template"]["metadata"] = {"annotations": own}
        await running(api, operator, step=0)
        assert await protection_after(0) == DO_NOT_EVICT
        assert await protection_after(1) == while_kept
        assert await protection_after(2, health=[{"reason": "ProgressNotKept", "message": "why"}]) == DO_NOT_EVICT

    run(test)


def test_script_with_its_own_handler_is_not_protected_from_the_signal():
    async def test(api, api_client):
        operator = Operator(api_client)
        api.create(strategy="AllReduce")
        await running(api, operator, step=1, progress={"origin": "New", "step": 1})
        assert DO_NOT_EVICT.items() <= api.pods["digits-worker-1"]["metadata"]["annotations"].items()
        api.answer = answer(2, progress={"origin": "New", "step": 2, "handles_sigterm": True})
        await operator.poll_until_step(2)
        assert DO_NOT_EVICT.keys().isdisjoint(api.pods["digits-worker-1"]["metadata"]["annotations"])

    run(test)


@pytest.mark.parametrize(("report", "protection"), [({}, DO_NOT_EVICT), ({"checkpoint": {}}, {})])
def test_optional_checkpoints_end_the_protection_only_if_the_script_has_them(report, protection):
    async def test(api, api_client):
        def marks():
            return dict(api.pods["digits-worker-1"]["metadata"]["annotations"].items() & DO_NOT_EVICT.items())

        operator = Operator(api_client)
        api.create(strategy="AllReduce", checkpoint={"everySeconds": 600, "optional": True, "to": "s3://a"})
        await running(api, operator, step=0, **report)
        assert marks() == DO_NOT_EVICT
        api.answer = answer(1, **report)
        await operator.poll_until_step(1)
        await operator.reconcile()
        assert marks() == protection

    run(test)
