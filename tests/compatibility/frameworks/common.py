"""Shared by the three scripts: a global batch that does not depend on the workers, a kill, and the results."""

import json
import os
import signal
from pathlib import Path

import torch
from safetensors.torch import save_file

import paceline

BATCH = 4 // paceline.world_size()
ACCUMULATE = 2
KILLED_STEP = 8  # In the middle of the second epoch, which has steps 7 to 12.
OWN_CHECKPOINT = os.environ.get("OWN_CHECKPOINT")
torch.set_default_dtype(torch.float64)


def points(count, seed):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 6, generator=generator)
    return torch.utils.data.TensorDataset(x, (x.sum(1) > 0).long())


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(6, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))


def noise():
    """Return a factor for the loss, which makes the weights depend on the random state."""
    return 1 + torch.rand(())


def die_once_after(steps):
    marker = Path("killed")
    if "KILL" in os.environ and steps == KILLED_STEP and paceline.rank() == 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def finish(model, **results):
    weights = {name: each.detach().clone() for name, each in model.named_parameters() if each.requires_grad}
    save_file(weights, f"weights-{paceline.rank()}.safetensors")
    Path(f"results-{paceline.rank()}.json").write_text(json.dumps(results))
