"""Unsupported uses of a sharded model are refused early, with a message that gives the fix."""

import inspect

import pytest
import torch
from safetensors.torch import load_file

from paceline.base._torch import compat
from paceline.training.backends.sharded import layout
from paceline_core.errors import UsageError
from tests.support import wrapper_tensors

START = """
import pytest, torch, paceline
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

def refused(text):
    return pytest.raises(paceline.UsageError, match=text)

def distribute(model):
    return paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
"""


@pytest.mark.slow
def test_mistakes_in_a_script_are_refused(run):
    script = """
from torch.distributed.checkpoint.state_dict import get_state_dict
mesh = init_device_mesh("cpu", (2,))
model = fully_shard(nn.Linear(3, 3), mesh=mesh)
get_state_dict(model, torch.optim.Adam(model.parameters()))  # Its empty step is no mistake.
with torch.device("meta"), refused("weight is on the meta device.*to_empty"):
    distribute(fully_shard(nn.Linear(3, 3), mesh=mesh))
with refused("create the optimizer after fully_shard"):
    model = nn.Linear(3, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    paceline.distribute(fully_shard(model, mesh=mesh), optimizer)
with refused(r"call model.reshard\\(\\)"), torch.no_grad():
    model(torch.ones(2, 3))
    distribute(model)
with refused("sharded over 1 of the 2 workers"):
    distribute(fully_shard(nn.Linear(3, 3), mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("a", "b"))["b"]))
batches = paceline.shard([torch.ones(2, 3)] * 4)
with refused(r"call paceline.distribute\\(\\) before paceline.shard\\(\\)"):
    distribute(parallelize_module(nn.Linear(3, 4), mesh, ColwiseParallel()))

model = nn.Linear(3, 3)
model.wrapped = nn.Parameter(Wrapped(torch.arange(4.0)), requires_grad=False)
fully_shard(model, mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with torch.no_grad():
    model(torch.ones(2, 3))  # This leaves whole parameters in the model.
model.base = quantized()
model.adapter = nn.Linear(3, 3)
paceline.distribute(model, optimizer)
with refused("either all sharded or all whole"):
    distribute(nn.Linear(3, 3))
with refused("a DTensor cannot be saved"):
    paceline.state(best={"pending sum": model.weight.sum()})
share = paceline.shard([torch.ones(2, 3)] * (1 + 2 * paceline.rank()), presharded=True)
if paceline.rank() == 0:
    assert len(list(share)) == 1, "one worker alone may read its share"
with torch.no_grad():
    teacher = fully_shard(nn.Linear(3, 3), mesh=mesh, reshard_after_forward=True)
    assert len([teacher(x) for x in share]) == 3
with paceline.no_sync():
    model(torch.ones(2, 3)).sum().backward()
with refused("ran inside paceline.no_sync"):
    optimizer.step()
model(torch.ones(2, 3)).sum().backward()
optimizer.step()

with torch.no_grad():  # As in merging an adapter, here into gathered parameters.
    model(torch.ones(2, 3))
    model.weight.fill_(7)
del model.adapter
"""
    outcome = run(inspect.getsource(wrapper_tensors) + START + script, strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert "which count twice in an evaluation" in outcome.output
    saved = load_file(outcome.folder / "weights.safetensors")
    assert saved.keys() == {"weight", "bias", "wrapped"}
    assert saved["wrapped"].tolist() == [0, 1, 2, 3]
    assert "base is a wrapper tensor (Quantized), which the final weights may lack" in outcome.output
    assert saved["weight"].eq(7).all()


@pytest.mark.slow
def test_parameter_servers_name_the_topology_to_use(run):
    script = """
with refused("and so does a sharded model; set spec.topology"):
    init_device_mesh("cpu", (1,))
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
distribute(fully_shard(nn.Linear(3, 3), mesh=init_device_mesh("cpu", (1,))))
"""
    outcome = run(START + script, workers=1)
    assert "has sharded (DTensor), set spec.topology to AllReduce" in outcome.result["error"]["message"], outcome.output


def test_torch_without_the_checkpoint_planner_is_refused(monkeypatch):
    monkeypatch.setattr(compat, "find", lambda _: None)
    with pytest.raises(
        UsageError, match=r"which a sharded model needs; (upgrade Paceline, or )?install torch"
    ) as raised:
        layout.Layout(0, 1)
    assert torch.__version__ in str(raised.value)
