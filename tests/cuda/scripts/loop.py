"""A plain loop with pinned batches, whole or sharded. The global batch is the same for any number of GPUs."""

import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from common import IS_PLAIN, WORDS, disturb, save
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

if not IS_PLAIN:
    import paceline
    from paceline.training.checkpoint import frozen_files

    frozen_files.COPIED_BYTES = 0  # Frozen weights are then streamed from the GPU, as large ones are.

STEPS = 24
GLOBAL_BATCH = 12
PASSES = 3 if "accumulate" in WORDS else 1  # Backward passes in a step.
IS_SHARDED = bool(WORDS & {"fsdp", "tp"})


def shard(model):
    """Shard the model, and return the mesh of the ranks that divide the data."""
    inner = 2 if "tp" in WORDS else 1
    mesh = init_device_mesh("cuda", (dist.get_world_size() // inner, inner), mesh_dim_names=("data", "tensor"))
    if "tp" in WORDS:
        parallelize_module(model, mesh["tensor"], {"1": ColwiseParallel(), "4": RowwiseParallel()})
    if "fsdp" in WORDS:
        policy = MixedPrecisionPolicy(torch.bfloat16 if "bf16" in WORDS else None, torch.float32)
        for module in (model[1], model):
            fully_shard(module, mesh=mesh["data"], mp_policy=policy)
    return mesh["data"]


def train():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    if IS_PLAIN or IS_SHARDED:
        dist.init_process_group("nccl", timeout=timedelta(seconds=12) if "hang" in WORDS else None)
    rank, size = (dist.get_rank(), dist.get_world_size()) if IS_PLAIN else (paceline.rank(), paceline.world_size())
    torch.manual_seed(0)
    tokens = torch.randint(20, (STEPS * GLOBAL_BATCH, 3))
    data = TensorDataset(tokens, tokens[:, 0] % 4)
    table = nn.EmbeddingBag(20, 16, sparse="table" in WORDS and not IS_PLAIN)  # NCCL reduces no sparse gradients.
    table.requires_grad_("frozen" not in WORDS)
    dropout = nn.Dropout(0.2 if "dropout" in WORDS else 0.0)
    model = module = nn.Sequential(table, nn.Linear(16, 32), dropout, nn.GELU(), nn.Linear(32, 4)).cuda()
    data_rank = rank
    if IS_SHARDED:
        mesh = shard(module)
        data_rank, size = mesh.get_local_rank(), mesh.size()
    if "table" in WORDS:
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
    else:
        optimizer = torch.optim.AdamW(module.parameters(), 0.01, eps=1e-3, foreach="tp" not in WORDS)
    scaler = torch.amp.GradScaler(init_scale=2.0**19, growth_interval=7, enabled="fp16" in WORDS)  # It overflows.
    if IS_PLAIN:
        model = module if IS_SHARDED else nn.parallel.DistributedDataParallel(module)
        sampler = DistributedSampler(data, size, data_rank, shuffle=False)
        batches = enumerate(DataLoader(data, GLOBAL_BATCH // size, sampler=sampler, pin_memory=True))
    else:
        paceline.distribute(model, optimizer)
        paceline.state(scaler=scaler)
        loader = paceline.shard(DataLoader(data, GLOBAL_BATCH // size, pin_memory=True))
        batches = paceline.steps(loader, STEPS // 2 if "half" in WORDS else STEPS)

    for step, (x, y) in () if "untrained" in WORDS else batches:
        if (step, rank) == (14, 1):
            disturb()
            time.sleep(600 if "hang" in WORDS else 0)
            assert "raise" not in WORDS, "the script's own error"
        optimizer.zero_grad()
        for inputs, targets in zip(x.chunk(PASSES), y.chunk(PASSES), strict=True):
            with torch.autocast("cuda", enabled="fp16" in WORDS):
                outputs = model(inputs.cuda(non_blocking=True))
                loss = nn.functional.cross_entropy(outputs, targets.cuda(non_blocking=True)) / PASSES
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        if "clip" in WORDS:
            nn.utils.clip_grad_norm_(module.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
    save(module, rank)  # Like most scripts, this one does not destroy its process group.


def spawned(rank):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2")
    train()


if __name__ == "__main__":
    if "spawn" in WORDS:
        torch.multiprocessing.spawn(spawned, nprocs=2)
    else:
        train()
