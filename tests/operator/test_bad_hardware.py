"""A training leaves broken hardware at once, and blames no hardware for a bug."""

import json
import tracemalloc
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from paceline_core.failures import symptoms
from paceline_core.failures.policy import Policy
from paceline_core.lifecycle.in_place import Exit, Report
from paceline_core.lifecycle.launch import Role, pods_of
from paceline_operator.decisions import bad_nodes, in_place
from paceline_operator.decisions.decide import decide
from paceline_operator.inputs.node_marks import MarkRules
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.kubernetes_api import partial_objects
from paceline_operator.observability.news import news
from paceline_operator.observability.training_series import series
from paceline_operator.watches.marked_nodes import MarkedNodes
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import VICTIM, names, settle
from tests.support.operator_status import status_of

ECC = "CUDA error: uncorrectable ECC error encountered"
ILLEGAL = "CUDA error: an illegal memory access was encountered"
TRANSFER = "NCCL error: remote process exited or there was a network error\nLast error:\nNET/IB: Got completion from peer 192.0.2.1<55224> with status=12 opcode=0 len=0 vendor err 129 (Recv)"
MARK = "the condition GpuXidError=True (Xid48: double-bit ECC error)"
VALUES = yaml.safe_load((Path(__file__).parents[2] / "charts/paceline/values.yaml").read_text())
RULES = MarkRules.from_json(VALUES["nodeHealth"])


class Cluster(Scene):
    """A ring that restarts as a whole, with its coordinator and three workers on the nodes a to d."""

    def __init__(self, **policy) -> None:
        super().__init__(a_spec(3, strategy="AllReduce", runPolicy={"backoffLimit": 9, **policy}))
        self.marks = {}
        self.marked_since = {}
        self.place("abcd")

    @property
    def observed(self):
        return replace(super().observed, marks=self.marks, marked_since=self.marked_since)

    def place(self, nodes: str) -> None:
        self.state = replace(self.state, formed=True, joined=True)
        for number, ((role, ordinal), node) in enumerate(zip(pods_of(self.spec), nodes, strict=True)):
            self.add(role, ordinal, node=node, ip=f"192.0.2.{number}")
        self.link()

    def suffers(self, text: str, *workers: int, step: int = 5, victim: bool = False):
        """Let these workers fail with an error, wait for the verdict, and return the failure."""
        for worker in workers:
            self.exits(f"worker-{worker}", 1, {"kind": "RuntimeError", "message": text, "step": step, "victim": victim})
        self.now += 10
        self.decision = settle(self)
        return self.state.failures[-1]

    def again(self, nodes: str = "abcd") -> "Cluster":
        self.state = self.state.next_attempt(self.now, 3)
        self.place(nodes)
        return self


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        (ECC, "HARDWARE"),
        ("NCCL error: unhandled cuda error, aborted. Cuda failure 214 'uncorrectable ECC error encountered'", "HARDWARE"),
        ("CUDA error: uncorrectable NVLink error detected during the execution", "HARDWARE"),
        ("CUDA error: CUDA-capable device(s) is/are busy or unavailable", "UNCLEAR"),
        ("CUDA error: all CUDA-capable devices are busy or unavailable", "UNCLEAR"),
        ("NVMLError_GpuIsLost: GPU is lost", "HARDWARE"),
        ("Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions? Error 802: system not yet initialized", "HARDWARE"),
        ("CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error", "HARDWARE"),
        (f"{ILLEGAL}\nCompile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.", "USUALLY_A_BUG"),
        ("CUDA error: device-side assert triggered", "USUALLY_A_BUG"),
        ("CUDA out of memory. Tried to allocate 2.00 GiB", "USUALLY_A_BUG"),
        ("CUDA error: unspecified launch failure\nCompile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.", "UNCLEAR"),
    ],
)  # fmt: skip
def test_error_has_the_same_origin_as_an_exception_and_before_an_abort(text: str, origin: str) -> None:
    printed = f"  what():  [PG ID 0 PG GUID 0(default_pg) Rank 7] Process group watchdog thread terminated with exception: {text}"
    printed += "\nFatal Python error: Aborted\n"
    logged = (
        f"host:1:2 [0] init.cc:5 NCCL WARN {text}\n[rank7]:[E101] Aborting process on rank 3 due to an async error\n"
    )
    for end in (
        symptoms.of_error(1, "RuntimeError", text),
        *(symptoms.of_aborts(each)[7] for each in (printed, logged)),
    ):
        assert (symptoms.origin(end).name, end.is_victim) == (origin, False)


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("ValueError", "no label for the sample: my parcel has fallen off the bus"),
        ("HTTPError", f"500: {ECC}"),
        ("KeyError", ILLEGAL),
        ("RuntimeError", f"the reward server has answered: {ECC}"),
    ],
)
def test_scripts_own_error_that_quotes_a_gpu_is_no_hardware_fault(kind: str, text: str) -> None:
    origin = symptoms.origin(symptoms.of_error(1, kind, text))
    assert origin is (symptoms.Origin.UNCLEAR if kind == "RuntimeError" else None)


def test_abort_of_torch_2_16_names_the_peer_of_a_failed_transfer_and_a_timeout_names_nothing() -> None:
    aborts = "[E101] Aborting process on rank 2 due to "
    warning = f"host:1:2 [0] net_ib.cc:9 NCCL WARN {TRANSFER.splitlines()[-1]}\n"
    assert symptoms.of_aborts(f"{warning}{aborts}an async error")[2].peer == "192.0.2.1"
    assert symptoms.of_aborts(f"{aborts}timeout") == {}


@pytest.mark.parametrize("status", ["error 12,", "status=12 opcode=0", "status=IBV_WC_RETRY_EXC_ERR(12) opcode"])
def test_failed_transfer_names_its_peer(status: str) -> None:
    end = symptoms.of_error(1, "DistBackendError", f"NET/IB : Got completion from peer 10.0.0.5<4321> with {status}")
    assert (end.peer, end.is_victim) == ("10.0.0.5", True)


def test_only_the_faulty_pod_is_recreated_and_may_not_use_its_node() -> None:
    cluster = Cluster()
    before = status_of(cluster)
    failure = cluster.exits("worker-0", 1, VICTIM).suffers(ECC, 1)
    assert (failure.replica, failure.reason, failure.counted, failure.node) == ("worker-1", "HardwareFault", False, "c")
    assert all(part in failure.message for part in (ECC, "a hardware fault", "It ran on node c"))
    assert names(cluster.decision) == ["worker-1"]
    assert (bad_nodes.excluded(cluster.observed), bad_nodes.excluded(cluster.observed, Role.COORDINATOR)) == (
        ("c",),
        (),
    )
    after = status_of(cluster)
    assert "NodeExcluded" in [reason for _, reason, _ in news(before, after)]
    assert PersistedState.from_status(after).nodes == cluster.state.nodes
    assert ("paceline_training_recent_incidents", ("hardware", "c"), 1) in [
        (m.name, *rest) for m, *rest in series("", after)
    ]


@pytest.mark.parametrize("is_marked", [False, True])
def test_busy_gpu_is_broken_hardware_only_on_a_marked_node(is_marked: bool) -> None:
    cluster = Cluster()
    cluster.marks = {"c": MARK} if is_marked else {}
    failure = cluster.suffers("CUDA error: CUDA-capable device(s) is/are busy or unavailable", 1)
    assert (failure.reason == "HardwareFault", failure.counted) == (is_marked, not is_marked)
    assert any(node.is_broken for node in cluster.state.nodes) == is_marked
    assert "whether another process holds the GPU" in failure.message
    assert names(cluster.decision) == ["worker-1"]


@pytest.mark.parametrize(
    ("output", "meaning", "recreated"),
    [
        ("HW Exception by GPU node-4 (Agent handle: 0x1000) reason :GPU Hang", "its GPU has hung", ["worker-1"]),
        (
            " 33%|##Memory access fault by GPU node-3 (Agent handle: 0x1000) on address 0x2000.",
            "illegal memory access",
            [],
        ),
    ],
)
def test_abort_by_rocm_is_the_workers_own_failure(output: str, meaning: str, recreated: list[str]) -> None:
    output += "\nFatal Python error: Aborted\n"
    assert list(symptoms.of_aborts(output)) == [None]  # The number after "node" is no rank.
    cluster = Cluster()
    cluster.exits("worker-0", 1, VICTIM)
    aborted = Report(attempt=0, exit=Exit(code=134, message=output))
    cluster.reports[cluster.pods["worker-1"].uid] = in_place.Received(aborted, cluster.now)
    failure = cluster.suffers("")
    assert (failure.replica, names(cluster.decision)) == ("worker-1", recreated)
    assert meaning in failure.message


def test_faults_count_beyond_the_bound_until_a_day_has_passed() -> None:
    cluster = Cluster()
    counted = [cluster.again().suffers(ECC, 1).counted for _ in range(Policy.free_faults + 1)]
    assert counted == [False] * Policy.free_faults + [True]
    cluster.now += 86_400
    assert not cluster.again().suffers(ECC, 1).counted


def test_broken_node_is_tried_again_after_the_start_timeout() -> None:
    cluster = Cluster(startTimeoutSeconds=100)
    cluster.suffers(ECC, 1)
    cluster.again()
    del cluster.reports[cluster.pods["worker-1"].uid]
    waits = {
        "node": "",
        "scheduled": None,
        "excluded_nodes": frozenset("c"),
        "trouble": Trouble("Unschedulable", "full"),
    }
    cluster.change("worker-1", phase="Pending", **waits)
    cluster.now += 99
    assert names(settle(cluster)) == []
    before = status_of(cluster)
    assert "may not use the broken hardware of c until it has waited for 100 s" in before["message"]
    cluster.now += 1
    assert names(settle(cluster)) == ["worker-1"]
    assert (bad_nodes.excluded(cluster.observed), bad_nodes.avoided(cluster.observed)) == ((), ("c",))
    assert "NodeRetried" in [reason for _, reason, _ in news(before, status_of(cluster))]


def test_same_fault_on_most_nodes_is_not_hardware() -> None:
    cluster = Cluster()
    cluster.exits("worker-0", 1, {"kind": "RuntimeError", "message": ECC})
    settle(cluster)
    assert cluster.state.failures == (), "the others may follow"
    failure = cluster.suffers(ECC, 1)
    assert (failure.reason, failure.counted, cluster.state.nodes) == ("ScriptFailed", True, ())
    assert "most nodes have this error at once" in failure.message


@pytest.mark.parametrize(
    ("repeats", "avoided"),
    [
        ([], ()),
        ([("abcd", 5), ("abcd", 5)], ()),
        ([("abcd", 9)], ("c",)),
        ([("abcd", 9), ("abed", 14), ("abed", 20)], ()),
    ],
    ids=["once", "follows the step", "follows the node", "follows the rank"],
)
def test_likely_bug_is_held_against_a_node_only_if_it_follows_it(repeats, avoided) -> None:
    cluster = Cluster()
    assert cluster.suffers(ILLEGAL, 1).counted
    assert names(cluster.decision) == []
    for nodes, step in repeats:
        assert cluster.again(nodes).suffers(ILLEGAL, 1, step=step).reason == "ScriptFailed"
    assert (bad_nodes.avoided(cluster.observed), bad_nodes.excluded(cluster.observed)) == (avoided, ())


def test_one_end_of_a_failed_transfer_is_moved_if_it_repeats() -> None:
    cluster = Cluster()
    failure = cluster.suffers(TRANSFER, 2, victim=True)
    assert "worker-0 on node b and worker-2 on node d" in failure.message
    assert names(cluster.decision) == []
    cluster.again().suffers(TRANSFER, 2, victim=True)
    assert (names(cluster.decision), bad_nodes.excluded(cluster.observed)) == (["worker-0"], ("b",))


def test_marked_node_gets_a_warning_and_is_left_at_the_next_restart() -> None:
    cluster = Cluster()
    before = status_of(cluster)
    cluster.marks = {"c": MARK}
    assert (names(settle(cluster)), cluster.state.failures) == ([], ())
    ((kind, reason, message),) = news(before, status_of(cluster))
    assert (kind, reason, MARK in message) == ("Warning", "NodeMarked", True)
    assert cluster.suffers("a bug", 0).counted
    assert (names(cluster.decision), bad_nodes.excluded(cluster.observed)) == (["worker-1"], ("c",))


def test_failure_on_a_marked_node_quotes_the_mark_even_if_no_node_may_be_avoided() -> None:
    cluster = Cluster(maxAvoidedNodes=0)
    cluster.marks = {"c": MARK}
    failure = cluster.suffers("anything", 1)
    assert (failure.reason, failure.counted) == ("HardwareFault", False)
    assert failure.message.endswith(f"It ran on node c, which has {MARK}")
    assert [pod.node for pod in in_place.split(cluster.observed, cluster.observed.pods, 0)[1]] == ["c"]


@pytest.mark.parametrize("why", ["on most nodes", "older than the pod"])
def test_false_mark_leaves_a_bug_to_the_run_policy(why: str) -> None:
    cluster = Cluster(failOnExitCodes=[1])
    cluster.marks = dict.fromkeys("bc" if why == "on most nodes" else "c", MARK)
    cluster.marked_since = {} if why == "on most nodes" else {"c": cluster.pods["worker-1"].scheduled - 1}
    assert cluster.suffers("a bug", 1).reason == "ScriptFailed"
    assert (cluster.state.reason, bad_nodes.excluded(cluster.observed)) == ("FatalExitCode", ())


def test_checker_that_cannot_reach_dcgm_marks_no_node() -> None:
    condition = {"type": "AcceleratedHardwareReady", "status": "False", "reason": "DCGMError"}
    assert RULES.mark_of({"status": {"conditions": [condition]}}) is None


def test_same_hang_at_the_same_step_is_a_bug() -> None:
    cluster = Cluster(noProgressSeconds=10)
    for step in (3, 7, 7, 7):
        assert cluster.state.result is None
        cluster.again().exits("worker-1", 137, {"kind": "WorkerHung", "message": "it hangs", "step": step})
        cluster.now += 10
        settle(cluster)
    assert (cluster.state.result, cluster.state.reason) == ("Failed", "NoProgress")


def a_node(name: str, conditions: dict[str, str], taint: str = "node.kubernetes.io/unschedulable") -> dict:
    return {
        "metadata": {"name": name},
        "spec": {"unschedulable": True, "taints": [{"key": taint, "effect": "NoSchedule"}]},
        "status": {"conditions": [{"type": kind, "status": status} for kind, status in conditions.items()]},
    }


@pytest.mark.parametrize(
    ("node", "mark"),
    [
        (a_node("a", {"GpuXidError": "False", "KernelReady": "True", "Ready": "False"}), ""),
        (a_node("a", {"GpuXidError": "Unknown"}), ""),
        (a_node("a", {"GpuXidError": "True"}), "the condition GpuXidError=True"),
        (a_node("a", {"GpuAllWatch": "True"}), "the condition GpuAllWatch=True"),
        (a_node("a", {"GpuNvswitchFatalWatch": "True"}), "the condition GpuNvswitchFatalWatch=True"),
        (a_node("a", {"NVHVXIDError": "True"}), "the condition NVHVXIDError=True"),
        (a_node("a", {"NVHVUnreachable": "True", "NVHVDcgmConnectivityFailure": "True"}), ""),  # The checker's own.
        (a_node("a", {"AcceleratedHardwareReady": "False"}), "the condition AcceleratedHardwareReady=False"),
        (a_node("a", {}, "nvidia.com/gpu-error"), "the taint nvidia.com/gpu-error"),
    ],
)
def test_charts_marks_are_read_from_a_partial_node_and_a_cordon_is_none(node: dict, mark: str) -> None:
    found = RULES.mark_of(partial_objects.one(json.dumps(node).encode()))
    assert (found.text if found else "") == mark


@pytest.mark.parametrize(
    ("change", "is_only_node", "recreated"),
    [(None, False, ["worker-0"]), (None, True, []), ("uncordoned", False, []), ("deleted", False, [])],
)
def test_restart_leaves_a_cordoned_node(change: str | None, is_only_node: bool, recreated: list[str]) -> None:
    nodes = MarkedNodes(RULES)
    node = partial_objects.one(json.dumps(a_node("b", {})).encode())
    nodes.record("MODIFIED", node)
    if change is not None:
        nodes.record(*(("DELETED", node) if change == "deleted" else ("MODIFIED", node | {"spec": {}})))
    known = {"cordoned_nodes": frozenset(filter(nodes.is_cordoned.get, "abcd")), "is_only_node": is_only_node}
    cluster = Cluster()
    assert names(decide(replace(cluster.observed, **known))) == []  # A cordon stops no running training.
    cluster.suffers("a bug", 2)
    assert names(decide(replace(cluster.observed, **known))) == recreated


def test_only_the_marks_of_5000_nodes_are_kept() -> None:
    changes = []
    nodes = MarkedNodes(RULES, lambda: changes.append(1))
    tracemalloc.start()
    for number in range(5000):
        nodes.record(None, a_node(f"node-{number}", {"GpuXidError": str(number < 2)}))
    kept, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    nodes.record("DELETED", a_node("node-0", {"GpuXidError": "True"}))
    assert (list(nodes.marks), len(changes), kept < 1 << 20) == (["node-1"], 3, True)
