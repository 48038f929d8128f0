"""Scripts that count or start their own processes either train or are refused with a fix."""

import pytest

from paceline.launch.local.ports import unused_port
from paceline.training.backends.unmodified.process_counts import miscount
from paceline_core.lifecycle.launch import Role
from tests.support.runs import Run
from tests.support.trainer.ring import launch

SPAWN = """
import os, signal, torch, torch.distributed as dist

def train(index):
    {join}
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 4)).sum().backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
        optimizer.step()
    os.write(1, f"finished {{dist.get_rank()}} of {{dist.get_world_size()}}\\n".encode())

torch.multiprocessing.start_processes(train, nprocs={processes}, start_method="fork")
"""
OWN_PORT = 'os.environ["MASTER_PORT"] = "%d"; dist.init_process_group("gloo", rank=index, world_size=2)'
LIGHTNING = """
import torch, lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)
    def training_step(self, x):
        return self.layer(x).pow(2).mean()
trainer = lightning.Trainer(accelerator="cpu", strategy="ddp", max_epochs=1, %s)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.randn(80, 4), 4))
"""


@pytest.mark.slow
def test_workers_spawning_several_processes_are_refused(run: Run) -> None:
    outcome = run(SPAWN.format(join=OWN_PORT % 1 + "; signal.pause()", processes=2), strategy="AllReduce")
    assert outcome.code == 1, outcome.output
    assert "remove torch.multiprocessing.spawn()" in outcome.result["error"]["message"]


@pytest.mark.slow
def test_worker_may_train_in_one_child_process(run: Run) -> None:
    outcome = run(SPAWN.format(join='dist.init_process_group("gloo")', processes=1), strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert "finished 1 of 2" in outcome.output
    assert "spawn()" not in outcome.output
    assert "different weights" not in outcome.output


@pytest.mark.slow
def test_children_of_single_worker_train_together(run: Run) -> None:
    port = unused_port()
    join = 'os.environ["GLOO_SOCKET_IFNAME"] = "lo"; ' + OWN_PORT % port
    outcome = run(SPAWN.format(join=join, processes=2), strategy="AllReduce", workers=1)
    assert outcome.code == 0, outcome.output
    assert "finished 1 of 2" in outcome.output
    assert outcome.result["version"] == 3


@pytest.mark.slow
def test_multi_device_lightning_is_refused_with_working_fix(run: Run) -> None:
    refused = run(LIGHTNING % "devices=2", strategy="AllReduce")
    assert refused.code == 1, refused.output
    assert "devices=1, num_nodes=2" in refused.result["error"]["message"]
    cured = run(LIGHTNING % "devices=1, num_nodes=2", strategy="AllReduce")
    assert cured.code == 0, cured.output
    assert cured.result["version"] == 10


@pytest.mark.slow
@pytest.mark.parametrize(("rank", "code"), [("dist.get_rank()", 0), ("rank", 1)], ids=["unused", "used"])
def test_wrong_rank_fails_only_when_used(run: Run, rank: str, code: int) -> None:
    script = f"""
    import os, torch, torch.distributed as dist
    rank = 2 * int(os.environ["RANK"])
    dist.init_process_group("gloo", rank=rank, world_size=2)
    torch.utils.data.DistributedSampler(range(8), 2, {rank})
    dist.barrier()
    """
    outcome = run(script, strategy="AllReduce")
    assert outcome.code == code, outcome.output
    message = outcome.result["error"]["message"] if code else outcome.output
    assert "worker-1 is rank 1 of 2, but called init_process_group() with rank=2" in message


@pytest.mark.parametrize(
    ("rank", "world_size", "agrees"), [(None, None, True), (1, 4, True), (0, 4, False), (1, 8, False), (None, 1, False)]
)
def test_rank_and_world_size_must_match_launch(rank: int | None, world_size: int | None, agrees: bool) -> None:
    assert (miscount(launch(Role.WORKER, 1), rank, world_size) is None) == agrees


SAVES_IN_A_PROCESS = """
import os, socket, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp

if __name__ == "__main__":
    dist.init_process_group("gloo")
    taken = socket.create_server(("127.0.0.1", 0))  # As in a pod, a child inherits the worker's metrics port.
    os.environ["PACELINE_METRICS"] = f"127.0.0.1:{taken.getsockname()[1]}"
    kind = dcp.state_dict_saver.AsyncCheckpointerType.PROCESS
    dcp.async_save({"weight": torch.ones(2)}, checkpoint_id="saved", async_checkpointer_type=kind).result()
    dcp.load(state := {"weight": torch.zeros(2)}, checkpoint_id="saved")
    print("loaded", state["weight"].tolist())
"""


@pytest.mark.slow
def test_dcp_saves_in_a_child_process(run: Run) -> None:
    outcome = run(SAVES_IN_A_PROCESS, strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("loaded [1.0, 1.0]") == 2
