"""Shared by the four scripts: the model of each kind, the data, a kill, and the results.

The test set has the opposite labels, so the first epoch is the best, and early stopping ends the third.
"""

import os
import signal
import time
from pathlib import Path

import torch
from safetensors.torch import load, save, save_file

import paceline

KIND = os.environ["KIND"]
GLOBAL_BATCH = 4
ACCUMULATE = 2
PATIENCE = 2
torch.set_default_dtype(torch.float64)


class Model(torch.nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.words = torch.nn.Embedding(
            21, 4, sparse=kind in ("table", "meta"), device="meta" if kind == "meta" else None
        )
        self.hidden = torch.nn.Linear(4, 6)
        self.head = torch.nn.Linear(6, 2)

    def forward(self, input_ids, labels=None):
        logits = self.head(self.hidden(self.words(input_ids).mean(1)).tanh())
        return (
            logits if labels is None else {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}
        )


def pretrained():
    torch.manual_seed(0)
    weights = load(save(Model("whole").state_dict()))
    model = Model(KIND)
    if KIND == "meta":
        del weights["words.weight"]
    model.load_state_dict(weights, strict=KIND != "meta")
    return model


def parallelize(model):
    if KIND not in ("fsdp2", "tensor"):
        return model
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    mesh = torch.distributed.init_device_mesh("cpu", (paceline.world_size(),))
    if KIND == "tensor":
        return parallelize_module(model, mesh, {"hidden": ColwiseParallel(), "head": RowwiseParallel()})
    fully_shard(model.hidden, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def optimizer_and_scheduler(model, calls_per_step=1):
    optimizer = torch.optim.Adagrad(model.parameters(), lr=0.2, initial_accumulator_value=0.1)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda calls: 0.95 ** (calls // calls_per_step))


def datasets():
    ids = torch.randint(21, (32, 3), generator=torch.Generator().manual_seed(1))
    labels = (ids[:, 0] > 6).long()
    return torch.utils.data.TensorDataset(ids, labels), torch.utils.data.TensorDataset(ids[:16], 1 - labels[:16])


def die_once(steps):
    """Kill worker 1 in the second epoch, once the checkpoint of step 5 is complete."""
    if steps == 7 and paceline.rank() == 1 and not Path("killed").exists():
        while not Path("run/checkpoints/step-000000005/checkpoint.json").exists():
            time.sleep(0.02)
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def finish(average, **figures):
    results = {name: each.full_tensor() if hasattr(each, "full_tensor") else each for name, each in average.items()}
    results |= {name: torch.tensor(float(value)) for name, value in figures.items()}
    save_file(results, f"results-{paceline.rank()}.safetensors")
