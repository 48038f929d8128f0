"""With `workers.minReplicas`, a ring continues without a lost worker and reshards its data."""

import os
import re
from pathlib import Path

import pytest

from tests.support.runs import Outcome, eventually
from tests.support.script_edits import edited
from tests.support.trainer.min_replicas import (
    WAIT_WHILE_HELD,
    hold_replacements,
    output,
    release_replacements,
    wait_until_dropped,
)
from tests.support.trainer.restarts import ended, process_of, started
from tests.support.trainer.ring_min_replicas import (
    SCRIPT,
    WORKERS,
    asked,
    each_sample_once,
    finish_soon,
    lines,
)


def run(folder: Path, *victims: int, script: str = SCRIPT, rejoins: bool = True) -> Outcome:
    """Kill the workers in turn, each after the previous one has rejoined or been dropped."""
    runner = started(folder, asked(), script)
    for number, victim in enumerate(victims, 1):
        wait_for_steps(folder, victim, 6)
        hold_replacements(folder)
        kill(runner.pid, f"worker-{victim}")
        wait_until_dropped(folder, victim)
        if rejoins:
            wait_for_steps(folder, (victim + 1) % WORKERS, 6)
            release_replacements(folder)
            eventually(lambda: output(folder).count("rejoined at step") == number)  # noqa: B023
    finish_soon(folder)
    return ended(runner, folder)


def assert_ring_waits(folder: Path, script: str) -> None:
    """Kill a worker, and check that the others wait for its replacement instead of resharding."""
    runner = started(folder, asked(), script)
    wait_for_steps(folder, 1, 6)
    hold_replacements(folder)
    kill(runner.pid, "worker-1")
    eventually(lambda: "the others wait for its replacement" in output(folder))
    release_replacements(folder)
    eventually(lambda: "worker-1 rejoined at step" in output(folder))
    finish_soon(folder)
    outcome = ended(runner, folder)
    assert outcome.code == 0, outcome.output
    assert "continue without it until" not in outcome.output


def wait_for_steps(folder: Path, worker: int, count: int) -> None:
    target = len(lines(folder, worker)) + count
    eventually(lambda: len(lines(folder, worker)) >= target)


def kill(runner: int, name: str) -> None:
    pid = process_of(runner, name)
    assert pid is not None
    os.kill(pid, 9)


@pytest.mark.slow
def test_skipped_batch_does_not_block_rejoining(tmp_path: Path) -> None:
    skips_step = edited(
        SCRIPT,
        {
            "    for which, x in loader:\n": "    for number, (which, x) in enumerate(loader):\n        if number == 4: continue\n"
        },
    )
    assert skips_step != SCRIPT
    outcome = run(tmp_path, 1, 2, script=skips_step)
    assert outcome.code == 0, outcome.output


AHEAD = """
def ahead(loader):
    batches = iter(loader)
    held = next(batches, None)
    while held is not None:
        now, held = held, next(batches, None)
        yield now
for epoch in range(1000):"""


@pytest.mark.slow
def test_ring_waits_when_the_script_prefetches(tmp_path: Path) -> None:
    fetches = edited(SCRIPT, {"\nfor epoch in range(1000):": AHEAD, "in loader:": "in ahead(loader):"})
    assert "ahead(loader)" in fetches
    assert_ring_waits(tmp_path, fetches)
    each_sample_once(tmp_path)


STEPPED = "        steps.made += 1\n"
CUT_OFF = """
import socket
from paceline.base.transport import endpoint
def connect_once_dropped(*args, connect=endpoint.connect):
    while "continue without it until" not in open("output").read(): time.sleep(0.05)
    return connect(*args)
def cut_off():
    endpoint.connect = connect_once_dropped
    for name in os.listdir("/proc/self/fd"):
        try: held = socket.socket(fileno=os.dup(int(name)))
        except OSError: continue
        with held:
            if held.family == socket.AF_INET and not held.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                held.shutdown(socket.SHUT_RDWR)
"""


@pytest.mark.slow
def test_partitioned_worker_exits_and_is_replaced_alone(tmp_path: Path) -> None:
    first = 'paceline.rank() == 1 and os.environ["PACELINE_INCARNATION"] == "0"'
    cut = edited(SCRIPT, {STEPPED: f"{STEPPED}        if steps.made == 8 and {first}: cut_off()\n"})
    runner = started(tmp_path, asked(), CUT_OFF + cut)
    eventually(lambda: "rejoined at step" in output(tmp_path))
    finish_soon(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    (restart,) = outcome.result["restarts"]
    assert (restart["replica"], restart["alone"]) == ("worker-1", True)
    assert "this process of worker-1 has been replaced by a newer one" in restart["message"]
    each_sample_once(tmp_path, (0, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "victims", [pytest.param((1,), marks=pytest.mark.sweep), pytest.param((0,), marks=pytest.mark.sweep), (2, 0)]
)
def test_ring_continues_without_a_lost_worker(tmp_path: Path, victims: tuple[int, ...]) -> None:
    outcome = run(tmp_path, *victims)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [
        (f"worker-{v}", True) for v in victims
    ]
    each_sample_once(tmp_path)
    steps = outcome.result["version"]
    assert [lines(tmp_path, worker)[-1][0] for worker in range(WORKERS)] == [steps] * WORKERS


@pytest.mark.slow
def test_late_replacement_is_no_longer_needed(tmp_path: Path) -> None:
    outcome = run(tmp_path, 0, rejoins=False)
    assert outcome.code == 0, outcome.output
    assert "worker-0 is no longer needed, because the other workers have finished training" in outcome.output
    each_sample_once(tmp_path)
    assert outcome.result["weights_sha256"]


DIES_DURING_REJOIN = (
    """
import os, time
from paceline.training.backends.all_reduce import process_group
died, is_replacement = os.environ["SEEN"] + "-died", os.environ["PACELINE_INCARNATION"] != "0"
if is_replacement and os.path.exists(died): time.sleep(1000)
kind, name = os.environ["WHILE"].split(".")
kind = getattr(process_group, kind)
def dies(self, *given, does=getattr(kind, name), **named):
    if is_replacement:
        open(died, "w").close()
        os.kill(os.getpid(), 9)
    return does(self, *given, **named)
setattr(kind, name, dies)
"""
    + SCRIPT
)


@pytest.mark.slow
@pytest.mark.parametrize("what", ["GroupMaker.make_default", "GroupMaker.make", "RingGroup.receive"])
def test_ring_continues_after_death_during_rejoin(tmp_path: Path, what: str) -> None:
    runner = started(tmp_path, asked(), DIES_DURING_REJOIN, WHILE=what)
    eventually(lambda: len(lines(tmp_path, 1)) >= 6)
    kill(runner.pid, "worker-1")
    eventually(lambda: (tmp_path / "seen-died").exists())
    wait_for_steps(tmp_path, 0, 6)
    finish_soon(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    each_sample_once(tmp_path, (0, 2))


PAUSES_BEFORE_SNAPSHOT = """
import os, time
from paceline.training.control.client import ControlClient
def wait_for(name):
    while not os.path.exists(os.environ["SEEN"] + name): time.sleep(0.05)
def fetch_snapshot(self, fetch=ControlClient.fetch_snapshot):
    open(os.environ["SEEN"] + "-admitted", "w").close()
    wait_for("-killed")
    return fetch(self)
if os.environ["PACELINE_INCARNATION"] != "0":
    wait_for("-later")
    ControlClient.fetch_snapshot = fetch_snapshot
"""


@pytest.mark.slow
def test_joining_worker_gets_a_current_snapshot_from_a_replaced_coordinator(tmp_path):
    """Its own snapshot is from before the data was resharded, so a replay from there can end in another epoch."""
    runner = started(tmp_path, asked(), PAUSES_BEFORE_SNAPSHOT + SCRIPT)
    eventually(lambda: len(lines(tmp_path, 1)) >= 6)
    kill(runner.pid, "worker-1")
    eventually(lambda: lines(tmp_path, 0)[-1][1] >= 3)
    missed_step = lines(tmp_path, 0)[-1][0]
    (tmp_path / "seen-later").touch()
    eventually(lambda: (tmp_path / "seen-admitted").exists())
    kill(runner.pid, "coordinator-0")
    (tmp_path / "seen-killed").touch()
    eventually(lambda: "rejoined at step" in output(tmp_path))
    finish_soon(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    restarts = [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]]
    assert restarts == [("worker-1", True), ("coordinator-0", True)], outcome.output
    assert int(re.search(r"rejoined at step (\d+)", outcome.output)[1]) >= missed_step - 10
    each_sample_once(tmp_path, (0, 2))


JOINS_AFTER_LAST_STEP = (
    """
import os, time
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
came = os.environ["SEEN"] + "-came"
def regroup(self, before, told, does=RendezvousStore.regroup):
    if told is None: open(came, "w").close()
    return does(self, before, told)
RendezvousStore.regroup = regroup
while os.environ["PACELINE_INCARNATION"] != "0" and not os.path.exists(os.environ["SEEN"] + "-trained"): time.sleep(0.1)
"""
    + SCRIPT
    + """
open(os.environ["SEEN"] + "-trained", "w").close()
while not os.path.exists(came): time.sleep(0.05)
# Worker 2 stays until worker 0 has exited.
import psutil
if paceline.rank() == 0: os.symlink(str(os.getpid()), "pid-0")
while paceline.rank() == 2 and (not os.path.islink("pid-0") or psutil.pid_exists(int(os.readlink("pid-0")))):
    time.sleep(0.05)
"""
)


@pytest.mark.slow
def test_replacement_after_last_step_is_not_needed(tmp_path: Path) -> None:
    runner = started(tmp_path, asked(), JOINS_AFTER_LAST_STEP)
    eventually(lambda: len(lines(tmp_path, 1)) >= 6)
    kill(runner.pid, "worker-1")
    wait_until_dropped(tmp_path, 1)
    finish_soon(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert "worker-1 is no longer needed, because the other workers have finished training" in outcome.output
    each_sample_once(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("rejoins", [True, False], ids=["rejoins", "never-joins"])
@pytest.mark.parametrize("waits", [True, False], ids=["in-turn", "together"])
def test_new_coordinator_knows_the_dropped_workers(tmp_path: Path, rejoins: bool, waits: bool) -> None:
    """A worker and the coordinator are lost, together or in turn, and the worker's replacement may never join."""
    runner = started(tmp_path, asked(), SCRIPT)
    eventually(lambda: len(lines(tmp_path, 1)) >= 6)
    hold_replacements(tmp_path)
    kill(runner.pid, "worker-1")
    if waits:
        wait_until_dropped(tmp_path, 1)
    kill(runner.pid, "coordinator-0")
    wait_for_steps(tmp_path, 0, 30)
    if rejoins:
        release_replacements(tmp_path)
        eventually(lambda: len(lines(tmp_path, 1)) >= 20)
    finish_soon(tmp_path)
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert sorted((restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]) == [
        ("coordinator-0", True),
        ("worker-1", True),
    ]
    each_sample_once(tmp_path)


# Each step reduces twice, and each epoch ends with a loader that no worker has read before.
EXTRA_REDUCTIONS_AND_LOADERS = edited(
    SCRIPT,
    {
        "        loss.backward()\n": "        model(which, x).backward()\n        loss.backward()\n",
        "    if os.path.exists": "    for _ in paceline.shard(torch.utils.data.DataLoader(torch.arange(epoch + 9), 4)): pass\n    if os.path.exists",
    },
)


@pytest.mark.slow
def test_ring_shrinks_with_extra_reductions_and_loaders(tmp_path: Path) -> None:
    outcome = run(tmp_path, 0, script=EXTRA_REDUCTIONS_AND_LOADERS)
    assert outcome.code == 0, outcome.output
    assert [restart["alone"] for restart in outcome.result["restarts"]] == [True]
    each_sample_once(tmp_path)


RANK_0_PEEKS = edited(SCRIPT, {"for epoch in": "if paceline.rank() == 0: next(iter(loader))\nfor epoch in"})


@pytest.mark.slow
def test_ring_shrinks_when_rank_0_peeks_at_data(tmp_path: Path) -> None:
    outcome = run(tmp_path, 1, script=RANK_0_PEEKS)
    assert outcome.code == 0, outcome.output
    assert [restart["alone"] for restart in outcome.result["restarts"]] == [True]
    each_sample_once(tmp_path)


MEANS = edited(
    SCRIPT, {"    if os.path.exists": "    assert paceline.mean(float(epoch)) == epoch\n    if os.path.exists"}
)


@pytest.mark.slow
def test_ring_shrinks_when_script_calls_mean(tmp_path: Path) -> None:
    outcome = run(tmp_path, 1, script=MEANS)
    assert outcome.code == 0, outcome.output
    assert [restart["alone"] for restart in outcome.result["restarts"]] == [True]
    each_sample_once(tmp_path)


GENERATED = f"""
import os, time, paceline, torch
{WAIT_WHILE_HELD}
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
for x in paceline.shard(iter([torch.full((2, 4), float(i)) for i in range(900)])):
    optimizer.zero_grad()
    model(x / 900).square().mean().backward()
    optimizer.step()
    print(int(x[0, 0]), 0, file=open(f"{{os.environ['SEEN']}}-{{paceline.rank()}}", "a"))
    time.sleep(0.03)
"""


@pytest.mark.slow
def test_ring_waits_when_data_cannot_be_reread(tmp_path: Path) -> None:
    assert_ring_waits(tmp_path, GENERATED)
    batches = [items[0] for worker in range(WORKERS) for items in lines(tmp_path, worker)]
    assert set(batches) == set(range(900))
