"""Count the waits for the mock's GPU in a clipped FSDP2 step: on the device, and offloaded in two dtypes."""

import statistics

import cuda_mock
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard

import paceline


def waits(policy, dtype):
    model = fully_shard(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)).to("cuda", dtype), offload_policy=policy)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    paceline.distribute(model, optimizer)
    counts = []
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.ones(2, 8, dtype=dtype, device="cuda")).sum().backward()
        before = cuda_mock.count("sync")  # With offloading, FSDP2 itself has waited in backward.
        optimizer.step()
        counts.append(cuda_mock.count("sync") - before)
    square = sum(each.grad.to_local().float().square().sum() for each in model.parameters()).cuda()
    dist.all_reduce(square)
    torch.testing.assert_close(square.sqrt().item(), 0.01, rtol=0.01, atol=0)
    return statistics.median(counts)  # A few steps also compare the workers' weights.


dist.init_process_group("nccl")
CASES = (OffloadPolicy(), torch.float32), (CPUOffloadPolicy(), torch.float32), (CPUOffloadPolicy(), torch.bfloat16)
print("waits:", [waits(*case) for case in CASES])
