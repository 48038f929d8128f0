"""Trainings survive the loss of a real node, with Kubernetes' default timings.

The trainings of one test suffer the same fault side by side. `pytest -s` shows where the seconds of a recovery went.
"""

import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.cluster.conftest import OWN_ONLY, SYSTEM, Trainings, kubectl
from tests.support.cluster_nodes import (
    CHECKPOINT_STEPS,
    PEER,
    SAFE,
    SPARE,
    VICTIM,
    Layout,
    PlacedTraining,
    control,
    inject,
    open_nodes,
    start_trainings,
)

# They are exclusive because more nodes change the scheduler's messages, which other tests check.
pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(1800), OWN_ONLY]
Start = Callable[..., list[PlacedTraining]]
BEFORE_EVICTION = 280  # Seconds after a fault. Kubernetes evicts no pod in the first 300.
AFTER_EVICTION = 600
KINDS = ("command", "ring", "servers")
ONE_WORKER = [Layout(kind, workers=(SAFE, VICTIM)) for kind in KINDS]
LOSSES = {
    "one-of-each": [ONE_WORKER[0], Layout("ring", control=VICTIM), Layout("servers", control=VICTIM)],
    "worker": ONE_WORKER[1:],
    "worker-and-coordinator": [Layout(kind, control=VICTIM, workers=(VICTIM, SAFE)) for kind in KINDS],
}
# The fault, its repair, the seconds between them, and the trainings.
HARMLESS = {
    "api-server": (("api-server", "stop"), ("api-server", "start"), 300, ONE_WORKER),
    "kubelet": (("node", "stop-kubelet", VICTIM), ("node", "start-kubelet", VICTIM), 120, ONE_WORKER),
}


@pytest.fixture
def start(trainings: Trainings, tmp_path: Path) -> Iterator[Start]:
    """A function that adds the nodes for some layouts, and starts their trainings. The nodes are removed afterwards."""
    added: set[str] = set()

    def add_nodes_and_start(*layouts: Layout, spare: bool = True) -> list[PlacedTraining]:
        added.update(node for layout in layouts for node in layout.nodes.values() if node != SAFE)
        added.update([SPARE] if spare else [])
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: control("node", "add", node, *(each.image for each in layouts)), added))
        placed = start_trainings(trainings, tmp_path, *layouts)
        if spare:
            open_nodes(SPARE)
        return placed

    yield add_nodes_and_start
    trainings.kubectl("delete", "dt", "--all", "--wait=false")
    for node in added:
        control("node", "remove", node)


def wait_for_recovery(placed: list[PlacedTraining], fault: float, limit: float = BEFORE_EVICTION) -> None:
    """Wait until all trainings step again with new pods, and check that no restart was counted."""
    for each in placed:
        each.wait_for(each.has_recovered, "a step with its replacements", fault + limit - time.time())
        print(each.timeline(fault))
        assert each.status()["restarts"] == 0, each.status()


def check_only_the_victims_pods_were_recreated(placed: list[PlacedTraining]) -> None:
    assert {each.name: each.recreated() for each in placed} == {each.name: each.replicas_on(VICTIM) for each in placed}


def check_event_has_the_repeated_steps(trainings: Trainings, placed: PlacedTraining) -> None:
    if not placed.restarts():  # A worker was replaced alone.
        return
    selector = f"--field-selector=involvedObject.name={placed.name},reason=AttemptStarted"
    read = partial(trainings.kubectl, "get", "events", selector, "-o", "jsonpath={.items[*].message}")
    message = placed.wait_for(read, "the event about its restart")
    said = re.search(r"with (at least )?(\d+) repeated step", message)
    (true,) = placed.repeated_steps()
    if placed.layout.kind == "command" and placed.layout.control == VICTIM:  # Nothing knows of its last steps.
        assert said is None or (said[1] and int(said[2]) <= true), message
    else:
        assert f"with {true} repeated step" in message, placed.name


def check_steps_continue(placed: list[PlacedTraining], until: float) -> None:
    """Check that the first processes still step at that time, and have neither repeated nor skipped a step."""
    for each in placed:
        each.wait_for(partial(each.has_stepped, until), "a step late in the outage", until + 60 - time.time())
        for rank in (0, 1):
            steps = [step for step in each.steps() if step.rank == rank]
            assert [step.number for step in steps] == list(range(len(steps))), each.name
            assert len({step.process for step in steps}) == 1, each.name


@pytest.mark.sweep_except("one-of-each")
@pytest.mark.parametrize("lost", LOSSES)
def test_training_recovers_from_a_power_loss(
    trainings: Trainings, start: Start, lost: str, capsys: pytest.CaptureFixture[str]
) -> None:
    placed = start(*LOSSES[lost])
    fault = inject("node", "power-off", VICTIM)
    exact = [each for each in placed if each.name != "command"]
    undisturbed = [each.undisturbed_weights() for each in exact]  # The CPUs are idle until the loss is noticed.
    with capsys.disabled():  # CI's log shows the timelines of a test that passes, too.
        wait_for_recovery(placed, fault)
    check_only_the_victims_pods_were_recreated(placed)
    for each in exact:
        each.hurry()
    assert [each.final_weights() for each in exact] == undisturbed
    for each in placed:
        check_event_has_the_repeated_steps(trainings, each)


def test_command_job_trains_on_without_its_coordinators_node(start: Start) -> None:
    (job,) = start(Layout("command", control=VICTIM))
    fault = inject("node", "power-off", VICTIM)
    check_steps_continue([job], until=fault + 120)
    assert job.recreated() <= {"coordinator-0"}
    assert job.status()["restarts"] == 0


def test_worker_that_is_cut_off_makes_no_step_beside_its_replacement(start: Start) -> None:
    placed = start(*ONE_WORKER)
    wait_for_recovery(placed, inject("node", "cut", VICTIM))
    healed = inject("node", "heal", VICTIM)
    for each in placed:
        each.wait_for(partial(each.has_stepped, healed + 30), "steps after the old pod could have rejoined")
        first_new = next(step for step in each.steps() if step.node == SPARE)
        assert [step for step in each.steps(first_new.time) if step.node == VICTIM] == []
    check_only_the_victims_pods_were_recreated(placed)


def test_old_copy_of_an_evicted_training_ends_at_its_next_checkpoint(start: Start) -> None:
    placed = start(*(Layout(kind, VICTIM, (VICTIM, VICTIM), tolerated_seconds=20) for kind in ("ring", "servers")))
    wait_for_recovery(placed, inject("node", "cut", VICTIM))
    for each in placed:
        moved = each.wait_for(lambda each=each: [s.time for s in each.steps() if s.node == SPARE], "a new step")[0]
        each.wait_for(partial(each.has_stepped, moved + 4 * CHECKPOINT_STEPS), "several checkpoints of the new copy")
        beside = [step for step in each.steps(moved) if step.node == VICTIM and step.rank == 0]
        assert len(beside) <= CHECKPOINT_STEPS + 2, beside  # A checkpoint is written while the next steps run.


def test_one_end_of_a_broken_link_is_moved(start: Start) -> None:
    placed = start(*(Layout(kind, workers=(PEER, VICTIM)) for kind in ("command", "ring")))
    open_nodes(PEER)
    wait_for_recovery(placed, inject("node", "split", VICTIM, PEER))
    for each in placed:
        assert each.recreated() in ({"worker-0"}, {"worker-1"})


def test_training_without_a_spare_node_says_so_and_continues_after_a_boot(start: Start) -> None:
    placed = start(*ONE_WORKER, spare=False)
    fault = inject("node", "power-off", VICTIM)
    for each in placed:
        is_waiting = lambda each=each: each.status()["reason"] == "Unschedulable"  # noqa: E731
        each.wait_for(is_waiting, "the status to say that no node is free", fault + BEFORE_EVICTION - time.time())
    assert "Training" not in [each.status()["reason"] for each in placed]
    control("node", "boot", VICTIM)
    wait_for_recovery(placed, fault, AFTER_EVICTION)
    check_only_the_victims_pods_were_recreated(placed)
    assert {pod["spec"]["nodeName"] for each in placed for pod in each.replacements()} == {VICTIM}


def test_templates_own_toleration_keeps_its_wait(start: Start) -> None:
    tolerated = 150
    placed = start(*(Layout(kind, workers=(SAFE, VICTIM), tolerated_seconds=tolerated) for kind in KINDS))
    fault = inject("node", "power-off", VICTIM)
    while time.time() < fault + tolerated:
        assert [each.name for each in placed if "worker-1" in each.recreated()] == []
        time.sleep(1)
    wait_for_recovery(placed, fault, AFTER_EVICTION)


@pytest.mark.parametrize("away", HARMLESS)
def test_outage_of_kubernetes_costs_no_step_and_no_pod(start: Start, away: str) -> None:
    fault, repair, seconds, layouts = HARMLESS[away]
    placed = start(*layouts)
    try:
        check_steps_continue(placed, until=inject(*fault) + seconds)
    finally:
        control(*repair)
    kubectl("rollout", "status", "-n", SYSTEM, "deploy/paceline", limit=AFTER_EVICTION)
    for each in placed:  # A new step in the status shows that the operator has looked at the training again.
        step = each.steps()[-1].number
        each.wait_for(lambda each=each, step=step: each.status()["step"] > step, "a current status", AFTER_EVICTION)
    check_steps_continue(placed, until=time.time() + 10)
    assert [(each.recreated(), each.status()["failures"]) for each in placed] == [(set(), [])] * len(placed)


def test_brief_outage_of_a_nodes_network_restarts_nothing(start: Start) -> None:
    (job,) = start(Layout("command", workers=(SAFE, VICTIM)))
    inject("node", "cut", VICTIM)
    time.sleep(15)
    check_steps_continue([job], until=inject("node", "heal", VICTIM) + 30)
    assert (job.recreated(), job.status()["failures"]) == (set(), [])
