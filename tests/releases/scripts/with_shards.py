"""The training behind the stored checkpoint of format 2. It must keep running under every later release."""

import torch
import torch.distributed as dist
from exact_loop import train
from exact_model import Model
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(7)
model = fully_shard(Model(), mesh=init_device_mesh("cpu", (2,)))
train(model, torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5))
