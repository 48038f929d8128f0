"""With workers.collectGarbageEverySteps, all workers run their full collections after the same steps."""

import gc
import subprocess
import weakref
from types import SimpleNamespace

import pytest
import yaml

from paceline import cli
from paceline.training.worker import garbage_collection
from paceline.training.worker.garbage_collection import MIN_IDLE_SECONDS, NEVER, ScheduledCollection
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest import validation
from paceline_core.modes import MODES
from tests.support.runs import LONGEST_SECONDS, command, environment, manifest, write

OWN = (500, 7, 9)  # The thresholds that the script has set.


@pytest.fixture(autouse=True)
def _own_thresholds():
    before = gc.get_threshold()
    gc.set_threshold(*OWN)
    yield
    gc.set_threshold(*before)


class Cycle:
    def __init__(self):
        self.itself = self


def test_young_garbage_is_still_collected_automatically():
    ScheduledCollection(100).step_ended(1)
    assert gc.get_threshold() == (500, 7, NEVER)
    garbage = weakref.ref(Cycle())
    _kept = [[] for _ in range(10_000)]
    assert garbage() is None


def test_collections_follow_the_step_number_of_a_resumed_worker(monkeypatch):
    collected = []
    monkeypatch.setattr(gc, "collect", lambda: collected.append(number))
    collection = ScheduledCollection(4)
    for number in range(7, 14):
        collection.step_ended(number)
    assert collected == [8, 12]


@pytest.mark.parametrize(("step_seconds", "idle_seconds"), [(0.5, MIN_IDLE_SECONDS), (60, 180)])
def test_collection_is_automatic_while_the_script_makes_no_steps(step_seconds, idle_seconds):
    time = SimpleNamespace(now=0.0)
    collection = ScheduledCollection(100, lambda: time.now)
    collection.check_idle()
    assert gc.get_threshold() == OWN
    for number in (1, 2):
        time.now += step_seconds
        collection.step_ended(number)
    time.now += idle_seconds - 1
    collection.check_idle()
    assert gc.get_threshold()[2] == NEVER
    time.now += 1
    collection.check_idle()
    assert gc.get_threshold() == OWN
    collection.step_ended(3)
    assert gc.get_threshold()[2] == NEVER


def test_error_of_the_watching_thread_is_logged(monkeypatch, caplog):
    monkeypatch.setattr(garbage_collection, "CHECK_SECONDS", 0)
    ScheduledCollection(1, clock=lambda: 1 / 0)._watch()
    assert "ZeroDivisionError" in caplog.text


def document(every_steps, strategy="AllReduce"):
    training = manifest(["python", "train.py"], strategy)
    training["spec"]["workers"]["collectGarbageEverySteps"] = every_steps
    return training


@pytest.mark.parametrize("every_steps", [None, 5])
def test_field_reaches_a_worker(every_steps):
    spec = validation.training(document(every_steps)).spec
    variables = ProcessSettings(Role.WORKER, 0, "test", "0" * 32, spec, ("127.0.0.1:1",)).to_environment()
    assert ProcessSettings.from_environment(variables).spec.workers.collect_garbage_every_steps == every_steps


@pytest.mark.parametrize("every_steps", [0, -1, 1.5, "often"])
def test_invalid_interval_is_refused(every_steps):
    (problem,) = validation.problems(document(every_steps))
    assert "spec.workers.collectGarbageEverySteps" in str(problem)


def test_flag_sets_the_field_for_a_script(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    assert cli.main(["submit", "train.py", "--dry-run", "--collect-garbage-every", "50"]) == 0
    assert yaml.safe_load(capsys.readouterr().out)["spec"]["workers"]["collectGarbageEverySteps"] == 50
    assert cli.main(["run", "train.py", "--collect-garbage-every", "0"]) == 2
    assert "collectGarbageEverySteps" in capsys.readouterr().err
    assert cli.main(["run", "training.yaml", "--collect-garbage-every", "50"]) == 2
    assert "--collect-garbage-every applies only to a script" in capsys.readouterr().err


SCRIPT = """
import gc, os, time, torch
import torch.distributed as dist

model = torch.nn.Linear(4, 4)
{setup}
own = gc.get_threshold()
collected = []
step = 0
gc.callbacks.append(lambda phase, info: collected.append(step) if phase == "stop" and info["generation"] == 2 else None)
heap = []
for step in range(1, 10):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).sum().backward()
    if step == 1:
        collected.clear()
    optimizer.step()
    heap += [[] for _ in range(50_000)]  # Enough to trigger automatic full collections.
print("COLLECTED", collected)

if (child := os.fork()) == 0:
    os._exit(gc.get_threshold() != own)
assert os.waitpid(child, 0)[1] == 0, "a forked process collects automatically"

from paceline.training.worker import garbage_collection
garbage_collection.MIN_IDLE_SECONDS = garbage_collection.IDLE_STEPS = 0
model(torch.ones(2, 4)).sum().backward()
optimizer.step()
while gc.get_threshold() != own:  # The worker has stopped stepping.
    time.sleep(0.01)
"""
OPTIMIZER = "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)"
DISTRIBUTE = f"import paceline; {OPTIMIZER}; paceline.distribute(model, optimizer, total_steps=10)"
NATIVE = {
    "DDP": "model = torch.nn.parallel.DistributedDataParallel(model)",
    "FSDP2": "from torch.distributed.fsdp import fully_shard; fully_shard(model)",
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*MODES, *NATIVE])
def test_workers_collect_after_the_same_steps(tmp_path, kind):
    strategy = "AllReduce" if kind in NATIVE else kind
    setup = f"dist.init_process_group('gloo'); {NATIVE[kind]}; {OPTIMIZER}" if kind in NATIVE else DISTRIBUTE
    file = write(tmp_path, SCRIPT.format(setup=setup), document(4, strategy))
    done = subprocess.run(
        command(file, tmp_path / "run"),
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=LONGEST_SECONDS,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    for worker in range(2):
        assert "COLLECTED [4, 8]" in (tmp_path / f"run/logs/worker-{worker}.log").read_text()
