"""The job behind the stored explanation of `paceline observe`. Rank 1 fails in its sixth step."""

import torch
import torch.distributed as dist
from exact_model import SAMPLES, Model

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Model())
optimizer = torch.optim.SGD(model.parameters(), lr=0.125)
for step in range(10):
    if step == 5 and dist.get_rank() == 1:
        raise KeyError("label")
    optimizer.zero_grad()
    model(SAMPLES)["loss"].backward()
    optimizer.step()
