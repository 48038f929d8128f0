"""A loop that saves collectively in its own SIGTERM handler's step. With `no-handler`, it never saves."""

import os
import signal
import sys

import torch
import torch.distributed as dist
from events import RANK, WORDS, step_ended

signals = []
if "no-handler" not in WORDS:
    signal.signal(signal.SIGTERM, lambda *_: signals.append(True))
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
done = 0
if os.path.exists("latest.pt"):
    done, weights, state = torch.load("latest.pt")
    model.load_state_dict(weights)
    if "forgets" not in WORDS:
        optimizer.load_state_dict(state)
wrapped = torch.nn.parallel.DistributedDataParallel(model)
for step in range(done + 1, 13):
    optimizer.zero_grad()
    (wrapped(torch.full((4,), float(RANK + step % 3))) - 5).square().mean().backward()
    optimizer.step()
    step_ended(step)
    if signals:
        dist.barrier()
        if RANK == 0:
            torch.save((step, model.state_dict(), optimizer.state_dict()), "latest.pt")
        dist.barrier()
        dist.destroy_process_group()
        sys.exit(len(signals) - 1)
if RANK == 0:
    torch.save(model.state_dict(), "final.pt")
dist.destroy_process_group()
