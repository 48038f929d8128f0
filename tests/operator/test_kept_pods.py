"""With `runPolicy.keepFailedPodsSeconds`, a failed training's worker pods stay for that long."""

from dataclasses import replace

import pytest

from paceline_core.lifecycle import in_place
from paceline_core.lifecycle.launch import Role
from paceline_operator.decisions.decide import decide
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.objects import labels
from tests.operator.builders import Scene, a_spec, a_subject, built_pod
from tests.support.operator_decide import names, settle
from tests.support.operator_pods import environment
from tests.support.operator_status import condition, status_of

KEPT = 1800


def failed(**policy) -> Scene:
    policy = {"backoffLimit": 0, "keepFailedPodsSeconds": KEPT} | policy
    return Scene(a_spec(runPolicy=policy)).running().link().exits("worker-1", 1)


@pytest.mark.parametrize("policy", [{}, {"cleanPodPolicy": "All"}, {"ttlSecondsAfterFinished": 0}])
def test_workers_are_stopped_but_kept_until_the_time_is_over(policy) -> None:
    scene = failed(**policy)
    decision = settle(scene)
    assert (scene.state.result, names(decision), decision.remove) == ("Failed", ["ps-0"], False)
    assert [pod.replica for pod, _ in decision.stop] == ["worker-0"]
    assert condition(status_of(scene), "PodsKept")["reason"] == "Stopping"
    scene.give_orders(decision)
    scene.exits("worker-0", 143)
    del scene.pods["ps-0"]

    scene.now += KEPT - 100
    decision = settle(scene)
    assert (names(decision), decision.stop, decision.remove) == ([], (), False)
    assert decision.requeue_after == pytest.approx(100, abs=1)
    kept = condition(status_of(scene), "PodsKept")
    assert (kept["status"], kept["reason"]) == ("True", "PodsKept")
    assert "2 of 2 worker pods are kept, and hold their resources until 1970-01-12T14:17:40Z" in kept["message"]
    assert "kubectl exec -it -n team digits-worker-1 -c trainer -- " in kept["message"]

    scene.now += 1000
    decision = settle(scene)
    assert decision.remove or names(decision) == ["worker-0", "worker-1"]
    assert "PodsKept" not in [each["type"] for each in status_of(scene)["conditions"]]


def test_queue_that_takes_its_quota_back_ends_the_keeping() -> None:
    scene = failed()
    settle(scene)
    evicted = replace(scene.observed, hold=Trouble("Preempted", "Kueue evicted the training"))
    assert names(decide(evicted)) == ["worker-0", "worker-1"]


def test_status_says_if_no_pod_can_be_kept() -> None:
    scene = Scene(a_spec(runPolicy={"backoffLimit": 0, "keepFailedPodsSeconds": KEPT})).running().fail("worker-1")
    assert "worker-0" in names(settle(scene))
    assert condition(status_of(scene), "PodsKept")["status"] == "False"


def test_pods_that_a_restart_recreates_can_be_kept_too() -> None:
    subject = a_subject(a_spec(runPolicy={"restartStrategy": "Recreate", "keepFailedPodsSeconds": KEPT}))
    pod = built_pod(subject, Role.WORKER, 0, 0, 0)
    assert labels.ORDER in pod["metadata"]["annotations"]
    assert in_place.KEEPS_FAILED in environment(pod)
