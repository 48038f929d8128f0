"""A loop whose steps are mostly not sampled. It counts each step's events and waits on the mock, or hangs."""

import json
import os
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from common import IS_PLAIN, WORDS
from torch import nn
from torch.distributed.fsdp import fully_shard

from paceline.diagnosis.probe import step_sample

step_sample.BUDGET = step_sample.SLOW_BUDGET = 0  # The sample then does not depend on the machine's speed.
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)).cuda()
if IS_PLAIN or "fsdp" in WORDS:
    dist.init_process_group("nccl", timeout=timedelta(seconds=12) if "hang" in WORDS else None)
    model.register_buffer("constant", torch.ones(1, device="cuda"))
    for part in (*model, model) if "fsdp" in WORDS else ():
        fully_shard(part)
    model = model if "fsdp" in WORDS else nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if not IS_PLAIN:
    import paceline

    paceline.distribute(model, optimizer)
rank = dist.get_rank() if IS_PLAIN else paceline.rank()
counts = []
for step, batch in enumerate(torch.utils.data.DataLoader(torch.randn(120, 4), 2, pin_memory=True), 1):
    if step == 20:
        time.sleep(3)  # A report adapts the sample.
    if "hang" in WORDS and (step, rank) == (45, 1):
        time.sleep(600)
    model(batch.cuda(non_blocking=True)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if "count" in WORDS:
        import cuda_mock

        counts.append([cuda_mock.count(name) for name in ("event.timing", "event.plain", "sync")])
    else:
        torch.cuda.synchronize()
Path(f"counts-{rank}.json").write_text(json.dumps(counts))
