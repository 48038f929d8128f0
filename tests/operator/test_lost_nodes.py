"""The operator gives up a node only if the training has lost contact with it and has stopped."""

from dataclasses import replace

import pytest

from paceline_core.lifecycle.launch import Role
from paceline_core.reporting.timestamps import text
from paceline_operator.decisions import bad_nodes, lost_nodes
from paceline_operator.inputs import contacts, pod_view
from paceline_operator.inputs.contacts import CONFIRM_SECONDS, AddressProbe, Contacts
from paceline_operator.inputs.node_records import EXCLUDED_SECONDS
from paceline_operator.inputs.persisted_state import TRAINING, PersistedState
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.inputs.training_answer import TrainingProgress
from paceline_operator.objects import node_markers, node_preferences
from paceline_operator.observability.news import news
from tests.operator.builders import Scene, a_spec, a_subject, built_pod
from tests.support.operator_decide import VICTIM, settle
from tests.support.operator_status import status_of

CHECKPOINT = {"everySteps": 5, "to": "s3://bucket"}
TRAINS = TrainingProgress(step=9, training=True)


class Nodes(Scene):
    """A training whose pods are on these nodes, servers first, and whose last step was a minute ago."""

    def __init__(self, kind: str, nodes: str = "abc", **more) -> None:
        raw = a_spec(len(nodes) - 1, strategy="AllReduce" if kind == "Command" else kind, **more)
        raw["workers"] |= {"launcher": "Command"} if kind == "Command" else {}
        super().__init__(raw | ({} if kind == "Command" else {"checkpoint": CHECKPOINT}), joined=True)
        self.running().link()
        for number, (name, node) in enumerate(zip(list(self.pods), nodes, strict=True)):
            self.change(name, node=node, ip=f"192.0.2.{number}")
        self.replaceable = frozenset(range(len(nodes)))
        self.reported_at = self.now
        self.known = {"was_linked": frozenset(self.reports), "stepped_at": self.now - 60}

    @property
    def observed(self):
        return replace(super().observed, **self.known)

    def on(self, nodes: str) -> list:
        return [pod for pod in self.pods.values() if pod.node in nodes]

    def probed(self, is_cut, seconds: float) -> "Nodes":
        """Let the witnesses probe, with failures for this long between the nodes for which `is_cut` is true."""
        node_of = {key: pod.node for pod in self.pods.values() for key in (pod.uid, pod.ip)}
        self.known["probes"] = [
            AddressProbe(uid, ip, self.now, self.now - seconds if is_cut(node_of[uid], node_of[ip]) else None)
            for uid, ip in self.observed.contacts.to_probe()
        ]
        return self

    def unlink(self, nodes: str) -> "Nodes":
        for pod in self.on(nodes):
            del self.reports[pod.uid]
        return self

    def not_ready(self, nodes: str) -> "Nodes":
        for pod in self.on(nodes):
            self.change(pod.replica, unreachable=True, ready=False, unready_since=self.now - 5)
        return self

    def lose(self, nodes: str, seconds: float = CONFIRM_SECONDS) -> "Nodes":
        return self.unlink(nodes).probed(lambda _, target: target in nodes, seconds)

    def split(self, first: str, second: str) -> "Nodes":
        return self.probed(lambda *pair: {*pair} == {first, second}, CONFIRM_SECONDS)

    def having(self, **known) -> "Nodes":
        self.known |= known
        return self


def names(pods) -> list[str]:
    return sorted(pod.replica for pod in pods)


@pytest.mark.parametrize(
    ("kind", "nodes", "scopes", "killed"),
    [
        ("Command", "abx", [TRAINING], ["worker-1"]),
        ("Command", "xbc", ["coordinator-0"], ["coordinator-0"]),
        ("Command", "xbx", [TRAINING], ["worker-1"]),  # The coordinator follows, while the workers restart.
        ("AllReduce", "abx", ["worker-1"], ["worker-1"]),
        ("AllReduce", "xbc", ["coordinator-0"], ["coordinator-0"]),
        ("AllReduce", "xbx", [TRAINING], ["coordinator-0", "worker-1"]),  # One lost node is one incident.
        ("Synchronous", "axx", ["worker-0", "worker-1"], ["worker-0", "worker-1"]),
        ("Synchronous", "xbc", [TRAINING], ["ps-0"]),
    ],
)
def test_only_the_pods_of_a_lost_node_are_recreated(kind, nodes, scopes, killed) -> None:
    scene = Nodes(kind, nodes, runPolicy={"backoffLimit": 1}).lose("x")
    decision = settle(scene)
    assert [failure.scope for failure in scene.state.failures] == scopes
    assert (names(decision.kill), decision.delete, scene.state.restarts) == (killed, (), 0)
    assert f"its node x has not answered since {text(scene.now - CONFIRM_SECONDS)}" in scene.state.failures[0].message
    assert bad_nodes.excluded(scene.observed) == ("x",)
    assert PersistedState.from_status(status_of(scene)).nodes == scene.state.nodes


HARMLESS = {
    "it still steps": lambda: (s := Nodes("Command").lose("c").not_ready("c")).having(stepped_at=s.now - 5),
    "a brief outage": lambda: Nodes("Command").lose("c", CONFIRM_SECONDS - 1),
    "only the kubelet is away": lambda: Nodes("Command").not_ready("c").probed(lambda *_: False, 0),
    "only the operator is cut off": lambda: Nodes("Synchronous").unlink("a").not_ready("a").probed(lambda *_: False, 0),
    "most nodes are silent": lambda: Nodes("AllReduce").lose("bc").not_ready("bc"),
    "all nodes are silent": lambda: Nodes("AllReduce").lose("abc").not_ready("abc"),
    "all workers of a command": lambda: Nodes("Command", "abb").lose("b").not_ready("b"),
    "its own toleration": lambda: Nodes("Command").lose("c").having(tolerating=frozenset({Role.WORKER})),
    "a policy forbids probes": lambda: Nodes("Command").probed(lambda *_: True, 600),
    "a pod that never answered": lambda: Nodes("Command").lose("c").having(was_linked=frozenset()),
    "a pod without a link, before Kubernetes agrees": lambda: Nodes("Command").unlink("c"),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_training_is_left_alone(name: str) -> None:
    scene = HARMLESS[name]()
    decision = settle(scene)
    assert (scene.state.failures, decision.kill, decision.delete, decision.stop) == ((), (), (), ())


def test_pod_without_a_link_is_given_up_once_kubernetes_agrees() -> None:
    scene = Nodes("Command").unlink("c").not_ready("c")
    assert names(settle(scene).kill) == ["worker-1"]


def test_pods_that_kubernetes_evicts_from_a_lost_node_are_not_waited_for() -> None:
    scene = Nodes("AllReduce", "aaa").lose("a").not_ready("a").having(tolerating=frozenset(Role))
    for name in list(scene.pods):
        scene.change(name, terminating=scene.now + 30, taken=scene.now, disruption=Trouble("NodeLost", "a taint"))
    assert names(settle(scene).kill) == sorted(scene.pods)


def test_victims_wait_for_the_node_that_has_made_them_fail() -> None:
    scene = Nodes("Synchronous").exits("worker-0", 1, VICTIM).exits("worker-1", 1, VICTIM)
    scene.now += 10
    settle(scene.lose("a", 5))
    assert scene.state.failures == ()
    settle(scene.probed(lambda _, target: target == "a", CONFIRM_SECONDS))
    assert (scene.state.broken.replica, scene.state.broken.reason, scene.state.restarts) == ("ps-0", "NodeLost", 0)


@pytest.mark.parametrize(("nodes", "ends", "moved"), [("abc", "bc", "worker-0"), ("aab", "ab", "worker-1")])
def test_one_end_of_a_broken_link_is_moved(nodes, ends, moved) -> None:
    scene = Nodes("Command", nodes).split(*ends)
    decision = settle(scene)
    assert (names(decision.delete), decision.kill, scene.state.restarts) == ([moved], (), 0)
    assert scene.state.broken.reason == "LinkBroken"
    assert all(f"node {node}" in scene.state.broken.message for node in ends)
    assert bad_nodes.excluded(scene.observed) == (scene.pods[moved].node,)


def test_pod_that_finds_no_other_node_may_use_the_lost_one_again() -> None:
    scene = Nodes("AllReduce").lose("c")
    settle(scene)
    scene.add(Role.WORKER, 1, uid="new", phase="Pending", scheduled=None, excluded_nodes=frozenset("c"))
    scene.change("worker-1", trouble=Trouble("Unschedulable", "0/3 nodes are available"))
    assert settle(scene).delete == ()
    assert status_of(scene, TRAINS)["reason"] == "Unschedulable"
    scene.now += EXCLUDED_SECONDS + 1
    assert names(settle(scene).delete) == ["worker-1"]
    del scene.pods["worker-1"]
    assert settle(scene).create == ((Role.WORKER, 1),)
    assert (bad_nodes.excluded(scene.observed), len(scene.state.failures)) == ((), 1)


@pytest.mark.parametrize("is_stepping", [False, True])
def test_pod_whose_node_is_lost_before_it_starts_is_replaced_unless_the_training_steps(is_stepping) -> None:
    scene = Nodes("Command").unlink("c").having(unreachable_nodes=frozenset("c"))
    scene.change("worker-1", phase="Pending", ready=False, ip=None)
    scene.having(**({"stepped_at": scene.now} if is_stepping else {}))
    assert names(settle(scene).kill) == ([] if is_stepping else ["worker-1"])
    assert [(each.reason, each.counted) for each in scene.state.failures] == [("NodeLost", False)] * (not is_stepping)


def test_only_running_worker_of_a_command_is_given_up_while_the_other_is_pending() -> None:
    scene = Nodes("Command").unlink("c")
    scene.change("worker-1", phase="Pending", ready=False, ip=None)
    assert names(settle(scene.lose("b")).kill) == ["worker-0"]


def test_pod_that_leaves_a_node_by_its_marker_passes_karpenters_rules() -> None:
    """Karpenter's `Validate` refuses a node affinity with `matchFields` or the host name, but takes an anti-affinity."""
    selector = node_markers.selector("uid", ("x",))
    pod = built_pod(a_subject(), Role.WORKER, 0, 0, 0, avoided=("x",), excluded=("x",), markers=selector)
    (kind,) = pod["spec"]["affinity"]
    (term,) = pod["spec"]["affinity"][kind][node_preferences.REQUIRED]
    marker = node_markers.marker(pod, selector, "x")
    assert (kind, term["topologyKey"], marker["spec"]["nodeName"]) == ("podAntiAffinity", "kubernetes.io/hostname", "x")
    assert term["labelSelector"]["matchLabels"] == marker["metadata"]["labels"]
    pod["metadata"] |= {"uid": "u", "creationTimestamp": text(0)}
    assert pod_view.pod(pod).excluded_nodes == {"x"}


def test_exclusion_narrows_each_of_the_templates_own_terms() -> None:
    raw = a_spec()
    zones = [{"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]} for zone in "12"]
    affinity = {"nodeAffinity": {node_preferences.REQUIRED: {"nodeSelectorTerms": zones}}}
    raw["workers"]["template"]["spec"]["affinity"] = affinity
    pod = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0, excluded=("x",))
    other = [{"key": "metadata.name", "operator": "NotIn", "values": ["x"]}]
    terms = pod["spec"]["affinity"]["nodeAffinity"][node_preferences.REQUIRED]["nodeSelectorTerms"]
    assert terms == [zone | {"matchFields": other} for zone in zones]
    pod["metadata"] |= {"uid": "u", "creationTimestamp": text(0)}
    assert pod_view.pod(pod).excluded_nodes == {"x"}


@pytest.mark.parametrize(
    ("toleration", "roles"),
    [({"key": node_preferences.UNREACHABLE, "tolerationSeconds": 900}, {Role.WORKER, Role.SERVER}), ({"operator": "Exists"}, set())],
)  # fmt: skip
def test_only_a_toleration_that_names_the_taint_keeps_its_wait(toleration, roles) -> None:
    raw = a_spec()
    raw["workers"]["template"]["spec"]["tolerations"] = [toleration]
    assert a_subject(raw).tolerating == roles


def test_status_names_the_node_that_does_not_answer() -> None:
    scene = Nodes("AllReduce", "aaa").lose("a").not_ready("a")
    status = status_of(scene, TRAINS)
    assert status["reason"] == "NodeUnreachable"
    assert f"node a has not answered since {text(scene.now - 5)} (coordinator-0 and 2 more)" in status["message"]


def test_status_does_not_say_training_without_steps_and_a_pause_makes_no_event() -> None:
    scene = Nodes("AllReduce")
    before = status_of(scene, TRAINS)
    scene.now = scene.reported_at = scene.known["stepped_at"] + 80
    paused = status_of(scene, TRAINS, before)
    assert (before["reason"], paused["reason"]) == ("Training", "NoRecentStep")
    assert text(scene.known["stepped_at"]) in paused["message"]
    after = status_of(scene.having(stepped_at=scene.now), TRAINS, paused)
    assert (after["reason"], [*news(before, paused), *news(paused, after)]) == ("Training", [])


def test_training_that_steps_is_not_probed() -> None:
    scene = Nodes("AllReduce")
    assert lost_nodes.seconds_until_probes(scene.observed) == 0
    assert lost_nodes.seconds_until_probes(scene.having(stepped_at=scene.now).observed) > 0


@pytest.mark.parametrize("count", [3, 40, 100])
def test_rounds_are_bounded_and_reach_every_pair_of_nodes(count: int) -> None:
    pods = [replace(pod, node=pod.uid, ip=pod.uid) for pod in Scene(a_spec(count - 1)).running().pods.values()]
    linked, pairs = {pod.uid for pod in pods}, set()
    for turn in range(200):
        probes = Contacts(pods, linked, (), turn * contacts.ROUND_SECONDS).to_probe()
        assert len(probes) <= contacts.WITNESSES * contacts.TARGETS
        pairs.update(map(frozenset, probes))
    assert len(pairs) == count * (count - 1) // 2
