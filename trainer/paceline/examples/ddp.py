"""Train a small network with DDP, and resume from its own checkpoint. This plain script needs a launcher."""

import argparse
import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

FEATURES = 32
WIDTH = 64
BATCH_SIZE = 64  # Per rank.
SAVE_STEPS = 20


def main() -> None:
    """Fit a random function, and print the SHA-256 of the final weights."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--checkpoint", type=Path, help="a file that all ranks can read")
    parser.add_argument("--slow-rank", type=int, help="a rank that needs 0.2 s more for each batch")
    options = parser.parse_args()

    gpus = torch.cuda.device_count()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % gpus) if gpus else torch.device("cpu")
    if gpus:
        torch.cuda.set_device(device)
    # NCCL needs a GPU for each rank of a node.
    dist.init_process_group("nccl" if gpus >= int(os.environ.get("LOCAL_WORLD_SIZE", "1")) else "gloo")
    rank = dist.get_rank()

    torch.manual_seed(0)
    target = nn.Linear(FEATURES, 1).requires_grad_(False).to(device)
    network = nn.Sequential(nn.Linear(FEATURES, WIDTH), nn.GELU(), nn.Linear(WIDTH, 1)).to(device)
    optimizer = torch.optim.AdamW(network.parameters(), lr=1e-3)
    done = 0
    if options.checkpoint and options.checkpoint.exists():
        saved = torch.load(options.checkpoint, map_location=device)
        network.load_state_dict(saved["network"])
        optimizer.load_state_dict(saved["optimizer"])
        done = saved["step"]
        print(f"rank {rank} resumes after step {done}")
    # DDP otherwise reorders its buckets after a process's first step, so a resumed run would round differently.
    model = DistributedDataParallel(network, find_unused_parameters=True)

    for step in range(done + 1, options.steps + 1):
        generator = torch.Generator().manual_seed(step * dist.get_world_size() + rank)
        x = torch.randn(BATCH_SIZE, FEATURES, generator=generator).to(device)
        if rank == options.slow_rank:
            time.sleep(0.2)
        optimizer.zero_grad()
        loss = (model(x) - target(x).sin()).square().mean()
        loss.backward()
        optimizer.step()
        if rank == 0 and step % SAVE_STEPS == 0:
            print(f"step {step}: loss {loss.item():.4f}")
            if options.checkpoint:
                state = {"network": network.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
                torch.save(state, f"{options.checkpoint}.tmp")
                os.replace(f"{options.checkpoint}.tmp", options.checkpoint)  # A kill leaves the previous one whole.

    if rank == 0:
        weights = repr([parameter.tolist() for parameter in network.parameters()])
        print(f"SHA-256 {hashlib.sha256(weights.encode()).hexdigest()}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
