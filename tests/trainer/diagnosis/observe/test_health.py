"""Warnings about a job's health stand beside its outcome, and healthy jobs get none."""

import subprocess
import sys

import pytest

from tests.support.observed_jobs import TORCHRUN, observe, result, script

pytestmark = pytest.mark.slow
SETUP = """
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
dist.init_process_group("gloo")
rank = dist.get_rank()
def network():
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 8))
    torch.manual_seed(rank + 1)
    return module
def fit(model, optimizer=None, steps=60, after_step=lambda step: None, batch=lambda: torch.randn(4, 8)):
    optimizer = optimizer or torch.optim.AdamW(model.parameters())
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        model(batch()).square().mean().backward()
        optimizer.step()
        after_step(step)
def mesh():
    return torch.distributed.device_mesh.init_device_mesh("cpu", (2,))
"""
RUINED = """
def main():
    model = DDP(network())
    def spoil(step):
        if step == 40 and rank == 1:
            model.module[0].weight.data += 1
        if step == 60:
            model.module[2].bias.data[3] = float("nan")
    torch.manual_seed(0)
    fit(model, after_step=spoil)
main()
"""
HEALTHY = {
    "DDP": "fit(DDP(network()))",
    "fp16 with a scaler": """
model = DDP(network()); optimizer = torch.optim.SGD(model.parameters(), 0.01); scaler = torch.amp.GradScaler("cpu", 2.0**30)
for step in range(60):
    optimizer.zero_grad()
    with torch.autocast("cpu", torch.float16):
        loss = model(torch.randn(4, 8)).square().mean()
    scaler.scale(loss).backward(); scaler.step(optimizer); scaler.update()
assert scaler.get_scale() < 2.0**30
""",
    "bfloat16": "fit(DDP(network().bfloat16()), batch=lambda: torch.randn(4, 8).bfloat16())",
    "FSDP2": "from torch.distributed.fsdp import fully_shard\nfit(fully_shard(network(), mesh=mesh()))",
    "tensor parallelism": """
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
model = parallelize_module(network(), mesh(), {"0": ColwiseParallel(), "2": RowwiseParallel()})
torch.manual_seed(0); fit(model)
""",
    "pipeline": """
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
model = network(); optimizer = torch.optim.AdamW(model.parameters())
schedule = ScheduleGPipe(PipelineStage(model, rank, 2, torch.device("cpu")), 2, torch.nn.functional.mse_loss)
for step in range(40):
    optimizer.zero_grad()
    schedule.step(target=torch.randn(4, 8)) if rank else schedule.step(torch.randn(4, 8))
    optimizer.step()
""",
    "GAN": """
generator, critic = DDP(network()), DDP(network())
first, second = (torch.optim.Adam(each.parameters()) for each in (generator, critic))
for step in range(60):
    second.zero_grad(); (critic(generator(torch.randn(4, 8)).detach()).sigmoid().mean()).backward(); second.step()
    first.zero_grad(); (-critic(generator(torch.randn(4, 8))).sigmoid().mean()).backward(); first.step()
""",
    "start of two minutes": "time.sleep(120)\nfit(DDP(network()))",
    "ZeRO": """
from torch.distributed.optim import ZeroRedundancyOptimizer
model = DDP(network()); fit(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW))
""",
    "post-local SGD": """
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as hooks
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
model = DDP(network()); alone, _ = dist.new_subgroups(1)
model.register_comm_hook(hooks.PostLocalSGDState(None, alone, 5), hooks.post_localSGD_hook)
averager = PeriodicModelAverager(7, 5)
fit(model, after_step=lambda step: averager.average_parameters(model.parameters()))
""",
    "local SGD under no_sync": "model = DDP(network())\nwith model.no_sync(): fit(model)\ndist.barrier()",
    "ignored parameters": """
module = network(); DDP._set_params_and_buffers_to_ignore_for_model(module, ["0.weight", "0.bias"]); fit(DDP(module))
""",
    "uneven inputs": "model = DDP(network())\nwith model.join(): fit(model, steps=40 + 20 * rank)",
    "accumulation": """
model = DDP(network()); optimizer = torch.optim.AdamW(model.parameters())
for step in range(60):
    with model.no_sync(): model(torch.randn(4, 8)).sum().backward()
    model(torch.randn(4, 8)).sum().backward(); nn.utils.clip_grad_norm_(model.parameters(), 1); optimizer.step(); optimizer.zero_grad()
""",
    "own all-reduce": """
model = network()
for each in model.parameters(): each.register_post_accumulate_grad_hook(lambda parameter: dist.all_reduce(parameter.grad))
fit(model)
""",
    "compressed gradients": """
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
model = DDP(network()); model.register_comm_hook(None, fp16_compress_hook); fit(model)
""",
    "batch normalization": "fit(DDP(nn.Sequential(network(), nn.BatchNorm1d(8)), broadcast_buffers=False))",
    "changed on rank 0 afterwards": "model = DDP(network()); fit(model)\nif rank == 0: model.module[0].weight.data.zero_()\nfit(DDP(network()))",
    "rollback": """
import copy; model = DDP(network()); saved = copy.deepcopy(model.state_dict())
def recover(step):
    if step == 20: model.module[0].bias.data.fill_(float("nan"))
    if step == 25: model.load_state_dict(saved)
fit(model, torch.optim.SGD(model.parameters()), after_step=recover)
""",
    "frozen layers": "module = network(); module[0].requires_grad_(False); fit(DDP(module))",
    "LoRA": """
import peft
module = peft.get_peft_model(network(), peft.LoraConfig(target_modules=["0", "2"], r=2)); torch.manual_seed(rank); fit(DDP(module))
""",
    "idle experts": """
class Mixture(nn.ModuleList):
    def forward(self, x):
        return self[int(x.sum() > 0)](x)
fit(DDP(Mixture(network() for _ in range(4)), find_unused_parameters=True), steps=200)
""",
    "PPO": """
model = DDP(network()); optimizer = torch.optim.Adam(model.parameters(), 0.01)
for update in range(40):
    states = torch.randn(32, 8)
    with torch.no_grad():
        old = torch.stack([model.module(state) for state in states])
    actions = torch.distributions.Categorical(logits=old[:, 1:]).sample()[:, None]
    returns = (actions[:, 0] == 0) * (1.0 + update**2)  # Episodes grow longer, and the value loss with them.
    advantages = (returns - returns.mean()) / (returns.std() + 1e-8)
    for epoch in range(4):
        new = model(states)
        ratio = (new[:, 1:].log_softmax(1) - old[:, 1:].log_softmax(1)).gather(1, actions)[:, 0].exp()
        loss = (new[:, 0] - returns).square().mean() - torch.min(ratio * advantages, ratio.clamp(0.8, 1.2) * advantages).mean()
        optimizer.zero_grad(); loss.backward(); optimizer.step()
""",
    "cyclic learning rate": """
model = DDP(network()); optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
schedule = torch.optim.lr_scheduler.CyclicLR(optimizer, 0, 0.1, step_size_up=20)
fit(model, optimizer, steps=200, after_step=lambda step: schedule.step())
""",
    "sparse embeddings": """
model = DDP(nn.Embedding(50, 8, sparse=True)); torch.manual_seed(rank)
fit(model, torch.optim.SparseAdam(model.parameters()), batch=lambda: torch.randint(50, (4,)))
""",
}


def run(folder, text: str) -> str:
    _, errors = observe(
        folder, *TORCHRUN, "--standalone", script(folder, f"{SETUP}{text}\ndist.destroy_process_group()")[1]
    )
    return errors


def test_ruined_job_succeeds_with_its_warnings_beside_the_outcome(tmp_path) -> None:
    summary = run(tmp_path, RUINED).partition("\nSucceeded in ")[2].splitlines()
    written = result(tmp_path)
    assert (written["result"], written["exit_code"]) == ("Succeeded", 0)
    assert [each["reason"] for each in written["health"]] == ["WeightsNotFinite", "ReplicasDiffer", "SameBatches"]
    messages = [each["message"] for each in written["health"]]
    assert messages[0].startswith("the weights are not finite: 2.bias, since ")
    assert " 60; " in messages[0]
    assert messages[1].startswith("the weights of workers 0-1 have drifted apart since a step between 33 and 50")
    assert summary[0].endswith("with 3 warnings about the training's health")
    assert summary[1:4] == [f"warning: {message}" for message in messages]
    report = [sys.executable, "-m", "paceline.cli", "report", "run", "-o", "report.html"]
    subprocess.run(report, cwd=tmp_path, check=True, capture_output=True)
    assert "have drifted apart" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_job_gets_no_warning(tmp_path, name: str) -> None:
    errors = run(tmp_path, HEALTHY[name])
    written = result(tmp_path)
    assert (written["result"], written.get("health")) == ("Succeeded", None), errors
    assert written["version"] >= 20
    assert "stopped measuring" not in errors
    assert ("still starting" in errors) == (name == "start of two minutes")
