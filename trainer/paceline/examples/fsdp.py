"""Train a small network with FSDP2. This is a plain torch.distributed script: it does not use Paceline's API."""

import argparse

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

FEATURES = 32
WIDTH = 256
BATCH_SIZE = 64  # Per worker.


def main() -> None:
    """Fit a random function, and print the mean loss of all workers."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=200)
    options = parser.parse_args()

    device = torch.accelerator.current_accelerator(check_available=True)
    if device is None or device.type == "mps":  # Apple's GPUs have no collectives.
        device = torch.device("cpu")
    dist.init_process_group(dist.get_default_backend_for_device(device))
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))

    torch.manual_seed(0)
    target = nn.Linear(FEATURES, 1).requires_grad_(False).to(device)
    model = nn.Sequential(
        nn.Linear(FEATURES, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, 1)
    ).to(device)
    fully_shard(model[2], mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    torch.manual_seed(1 + dist.get_rank())  # Each worker draws its own samples.
    for step in range(1, options.steps + 1):
        x = torch.randn(BATCH_SIZE, FEATURES, dtype=torch.float32, device=device)
        optimizer.zero_grad()
        loss = (model(x) - target(x).sin()).square().mean()
        loss.backward()
        optimizer.step()
        if step in (1, options.steps) or step % 50 == 0:
            total = loss.detach().clone()
            dist.all_reduce(total)
            if dist.get_rank() == 0:
                print(f"step {step}: loss {total.item() / dist.get_world_size():.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
