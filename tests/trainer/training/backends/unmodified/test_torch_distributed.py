"""Scripts that use torch.distributed without DDP, or together with paceline.distribute(), and how they end."""

import re
import signal
import subprocess
from pathlib import Path

import pytest
import yaml

from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline_core.lifecycle.timeouts import Timeouts
from tests.support.runs import Outcome, Run, command, environment, eventually, manifest, write
from tests.support.script_edits import edited
from tests.support.trainer.ddp_script import DDP

EXAMPLE = Path(__file__).parents[5] / "manifests/examples/fsdp.yaml"
START = """
import os, time, torch, torch.distributed as dist
from torch import nn
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
"""
LOOP = """
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(25):
    optimizer.zero_grad()
    model(torch.ones(4, 8)).square().mean().backward()
    optimizer.step()
"""
PARALLEL = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
"""
LAYOUTS = {
    "tensor-parallel": (2, "parallelize_module(model, init_device_mesh('cpu', (2,)), plan)"),
    "two-dimensional": (
        4,
        "mesh = init_device_mesh('cpu', (2, 2), mesh_dim_names=('dp', 'tp'))\n"
        "fully_shard(parallelize_module(model, mesh['tp'], plan), mesh=mesh['dp'])",
    ),
    "split-group": (
        2,
        "dist.group.WORLD.get_group_store().clone().set('key', 'value')\n"
        "fully_shard(model, mesh=init_device_mesh('cpu', (1, 2), mesh_dim_names=('replicate', 'shard')))",
    ),
    "compiled": (
        2,
        "fully_shard(model, mesh=init_device_mesh('cpu', (2,)))\nmodel = torch.compile(model, backend='eager')",
    ),
    "by-hand": (
        2,
        "for p in model.parameters(): p.register_post_accumulate_grad_hook(lambda p: dist.all_reduce(p.grad))",
    ),
}


def assert_names_worker_1(outcome: Outcome, steps: int) -> None:
    assert outcome.code == 0, outcome.output
    workers = outcome.result["workers"]
    assert {worker["step"] for worker in workers} == {steps}
    assert all(worker["latency_seconds"] > 0 for worker in workers)
    assert all(workers[0]["phases"][phase] > 0 for phase in ("forward", "backward", "wait", "apply"))
    assert outcome.result["verdict"]["worker"] == 1
    assert "distribute()" not in outcome.output


@pytest.mark.slow
def test_fsdp_example_learns_and_names_slow_worker(tmp_path: Path) -> None:
    example = yaml.safe_load(EXAMPLE.read_text())
    example["spec"]["workers"]["template"]["spec"]["containers"][0]["args"] = ["--steps", "25"]
    run = command(write(tmp_path, "", example), tmp_path / "run", "--slow", "worker-1=150ms")
    done = subprocess.run(run, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True, timeout=230)
    outcome = Outcome(done.returncode, done.stdout, tmp_path / "run")
    assert_names_worker_1(outcome, steps=25)
    assert outcome.result["verdict"]["cause"] == "compute"
    first, last = map(float, re.findall(r"step \d+: loss ([\d.]+)", outcome.output))
    assert last < first / 2


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_parallel_layouts_name_the_slow_worker(run: Run, layout: str) -> None:
    workers, setup = LAYOUTS[layout]
    script = START + PARALLEL + setup + LOOP + "dist.destroy_process_group()"
    assert_names_worker_1(run(script, "--slow", "worker-1=250ms", strategy="AllReduce", workers=workers), steps=25)


def test_waits_within_a_phase_become_one_wait() -> None:
    clock = PhaseClock()
    clock.enter("backward")
    clock.waited = 1e-7
    clock.enter("apply")
    step = clock.end_step()
    assert [phase for phase, _ in step.marks] == ["other", "backward", "wait", "apply"]
    assert sum(step.phases().values()) == pytest.approx(step.wall)


ONLY_SHARDS = """
import torch, paceline
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for x in paceline.shard(torch.utils.data.DataLoader(torch.ones(32, 4), 4)):
    model(x).sum().backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "message"),
    [
        pytest.param(
            START + LOOP + "dist.barrier()", "25 steps without communicating with another worker", id="joined"
        ),
        pytest.param(
            "import torch, time; time.sleep(1)", "exited without joining the other workers", id="never-joined"
        ),
        pytest.param(ONLY_SHARDS, "made optimizer steps without joining the other workers", id="only-shards"),
    ],
)
def test_workers_that_train_alone_fail(run: Run, script: str, message: str) -> None:
    outcome = run(script, strategy="AllReduce")
    assert outcome.code == 1, outcome.output
    assert message in outcome.result["error"]["message"]


UNEVEN = """
model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
for epoch in range(3):
    with model.join():
        for step in range(6 + 3 * rank):
            optimizer.zero_grad()
            model(torch.full((2, 8), 0.1 * step + rank)).square().mean().backward()
            optimizer.step()
"""


@pytest.mark.slow
def test_uneven_inputs_in_join_succeed(run: Run) -> None:
    outcome = run(START + UNEVEN, strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert [worker["step"] for worker in outcome.result["workers"]] == [18, 27]


BOTH = """
import os, torch, torch.distributed as dist, paceline
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
{before}
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
{after}
for step, x in enumerate(paceline.shard(torch.utils.data.DataLoader(torch.randn(160, 4), 4)), paceline.completed_steps()):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    {each}
"""
INIT = "dist.init_process_group('gloo')"
SUM = "dist.all_reduce(one := torch.ones(1)); assert one == 2"
KILL = "if step == 12 and paceline.rank() == 1 and not os.path.exists('killed'): open('killed', 'x'); os.kill(os.getpid(), 9)"


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(INIT, ""), ("", INIT)], ids=["init-first", "distribute-first"])
def test_init_process_group_works_with_distribute(run: Run, before: str, after: str) -> None:
    outcome = run(BOTH.format(before=before, after=after, each=SUM), strategy="AllReduce", checkpoint={"everySteps": 5})
    assert outcome.code == 0, outcome.output
    assert outcome.result["version"] == 20
    assert list(outcome.folder.glob("checkpoints/step-*"))


# A default group without connections, as an integration creates.
UNCONNECTED = """
dist.Backend.register_backend("unconnected", lambda store, rank, size, _: dist.ProcessGroup(rank, size), devices=["cpu"])
dist.init_process_group("unconnected", store=dist.HashStore(), rank=paceline.rank(), world_size=2)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("before", "alone"), [(INIT, False), (UNCONNECTED, True)], ids=["gloo", "unconnected"])
def test_ring_recovers_beside_existing_default_group(run: Run, before: str, alone: bool) -> None:
    script = BOTH.format(before=before, after="", each=f"__import__('time').sleep(0.1)\n    {KILL}")
    disturbed, undisturbed = (run(script, strategy="AllReduce", checkpoint={"everySteps": 5}) for _ in range(2))
    assert disturbed.code == 0, disturbed.output
    assert [restart["alone"] for restart in disturbed.result["restarts"]] == [alone]
    assert disturbed.result["weights_sha256"] == undisturbed.result["weights_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(INIT, ""), ("", INIT)], ids=["init-first", "distribute-first"])
def test_parameter_servers_refuse_init_process_group(run: Run, before: str, after: str) -> None:
    outcome = run(BOTH.format(before=before, after=after, each=""))
    assert outcome.code == 1, outcome.output
    assert "remove init_process_group()" in outcome.result["error"]["message"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("failure", "policy"), [("os.kill(os.getpid(), 9)", {}), ("1 / 0", {"backoffLimit": 1})], ids=["kill", "error"]
)
def test_failed_script_is_restarted(run: Run, failure: str, policy: dict[str, int]) -> None:
    once = f"if step == 5 and rank == 1 and not os.path.exists('failed'): open('failed', 'x'); {failure}"
    outcome = run(edited(DDP, {"CHANGE": once}), strategy="AllReduce", runPolicy=policy)
    assert outcome.code == 0, outcome.output
    assert [restart["replica"] for restart in outcome.result["restarts"]] == ["worker-1"]
    assert "All processes restart from the start of the script (restart 1 of" in outcome.output


SAVES_ON_SIGTERM = """
import signal
received = []
signal.signal(signal.SIGTERM, lambda *_: received.append(1))
open(f"ready-{rank}", "x").close()
while not received:
    time.sleep(0.01)
time.sleep(0.5)
open(f"saved-{rank}", "x").close()
"""


@pytest.mark.slow
def test_script_can_save_during_the_grace_period(tmp_path: Path) -> None:
    file = write(tmp_path, START + SAVES_ON_SIGTERM, manifest(["python", "train.py"], "AllReduce"))
    variables = environment() | Timeouts(worker_exit=0.0).to_environment()
    with subprocess.Popen(command(file, tmp_path / "run"), cwd=tmp_path, env=variables) as runner:
        eventually(lambda: len(list(tmp_path.glob("ready-*"))) == 2)
        runner.send_signal(signal.SIGTERM)
    assert len(list(tmp_path.glob("saved-*"))) == 2


ACCELERATE = """
import torch
from accelerate import Accelerator
{imports}
accelerator = Accelerator()
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer = {prepare}(model, optimizer)
for step in range(5):
    accelerator.backward(model(torch.randn(2, 4)).sum())
    optimizer.step()
assert accelerator.num_processes == {processes}
"""


@pytest.mark.slow
@pytest.mark.real_start
@pytest.mark.parametrize(
    ("imports", "prepare", "processes"), [("", "accelerator.prepare", 2), ("import paceline", "paceline.distribute", 1)]
)
def test_accelerate_joins_unless_script_uses_paceline(run: Run, imports: str, prepare: str, processes: int) -> None:
    outcome = run(ACCELERATE.format(imports=imports, prepare=prepare, processes=processes), strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert outcome.result["version"] == 5


OWN_DATA = edited(LOOP, {"torch.ones(4, 8)": "torch.ones(4, 8) + rank"}) + "    dist.all_reduce(torch.ones(1))\n"
SECOND_MODEL = """
first = nn.Linear(8, 8)
first(torch.ones(8))
torch.optim.SGD(first.parameters(), lr=0.01).step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "part"),
    [
        pytest.param("", "the model (Sequential)", id="no-wrapper"),
        pytest.param(SECOND_MODEL, "the parameters of optimizer SGD", id="second-model"),
        pytest.param(LAYOUTS["by-hand"][1], None, id="by-hand"),
        pytest.param("model = nn.Linear(8, 2 + rank)", None, id="different-shapes"),
        pytest.param(PARALLEL + "fully_shard(model, mesh=init_device_mesh('cpu', (2,)))", None, id="fsdp"),
    ],
)
def test_different_final_models_cause_a_warning(run: Run, setup: str, part: str | None) -> None:
    outcome = run(START + setup + OWN_DATA, strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert (f"ended with different weights in {part or ''}" in outcome.output) == (part is not None), outcome.output
