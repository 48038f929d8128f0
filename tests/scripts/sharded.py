"""Train a small float64 language model in any sharded layout. No size is a multiple of the number of shards.

The global batch and the initial weights are the same in every layout, so all must end with the same model.
"""

import argparse
import copy

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, distribute_tensor, init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

import paceline

TOKENS = 13
WIDTH = 7
HIDDEN = 11
GLOBAL_BATCH = 24
LAYOUTS = ("whole", "fsdp", "hsdp", "tp", "fsdp-tp")


class Block(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, HIDDEN)
        self.down = nn.Linear(HIDDEN, WIDTH)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        return x + self.dropout(self.down(self.up(self.norm(x)).tanh()))


class Model(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.embedding = nn.Embedding(TOKENS, WIDTH)
        self.blocks = nn.Sequential(Block(dropout), Block(dropout))
        self.gain = nn.Parameter(torch.empty(1, WIDTH))  # Only the first worker has a row of it.
        self.frozen = nn.Parameter(torch.empty(WIDTH), requires_grad=False)
        self.head = nn.Linear(WIDTH, TOKENS, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64))

    def forward(self, tokens):
        self.calls += self.training
        return self.head(self.blocks(self.embedding(tokens)) * self.gain + self.frozen)


class TwoOptimizers(torch.optim.AdamW):
    """AdamW, followed by an inner optimizer whose state is only in the state dict."""

    def __init__(self, parameters):
        super().__init__(parameters, lr=0.02, foreach=False)
        self.inner = torch.optim.SGD(parameters, lr=0.01, momentum=0.9, foreach=False)

    def step(self):
        super().step()
        self.inner.step()

    def state_dict(self):
        return super().state_dict() | {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.inner.load_state_dict(state["inner"])


def sharded(model, layout):
    """Shard the model, and return the number of data-parallel ranks."""
    if layout == "whole":
        return paceline.world_size()
    dist.init_process_group("gloo")
    workers = dist.get_world_size()
    inner = 2 if layout in ("hsdp", "fsdp-tp") else workers
    mesh = init_device_mesh("cpu", (workers // inner, inner), mesh_dim_names=("outer", "inner"))
    if layout.endswith("tp"):
        for block in model.blocks:
            plan = {"up": ColwiseParallel(use_local_output=False), "down": RowwiseParallel(output_layouts=Replicate())}
            parallelize_module(block, mesh["inner"], plan)
    if layout == "tp":
        return 1
    data_mesh = {"fsdp": mesh["inner"], "hsdp": mesh, "fsdp-tp": mesh["outer"]}[layout]
    for module in (*model.blocks, model):
        fully_shard(module, mesh=data_mesh)
    return data_mesh.size()


def build(layout, dropout=0.0):
    """Create the model on the meta device, and initialize it one parameter at a time."""
    torch.set_default_dtype(torch.float64)
    with torch.device("meta"):
        model = Model(dropout)
    replicas = sharded(model, layout)
    model.to_empty(device="cpu")
    model.head.weight = model.embedding.weight
    torch.manual_seed(0)
    with torch.no_grad():
        model.calls.zero_()
        for _, parameter in sorted(model.named_parameters()):
            values = torch.randn(parameter.shape) / 2
            if isinstance(parameter, DTensor):
                values = distribute_tensor(values, parameter.device_mesh, parameter.placements, src_data_rank=None)
            parameter.copy_(values)
    return model, replicas


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--layout", choices=LAYOUTS, default="fsdp")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--dropout", type=float, default=0.0)
    parser.add_argument("--more-state", action="store_true", help="the result depends on other sharded tensors")
    options = parser.parse_args()

    model, replicas = build(options.layout, options.dropout)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = TwoOptimizers(trained) if options.more_state else torch.optim.AdamW(trained, lr=0.02, foreach=False)
    model, optimizer = paceline.distribute(model, optimizer)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    paceline.state(schedule=schedule)
    assert paceline.data_parallel_size() == replicas
    assert paceline.data_parallel_rank() == paceline.rank() * replicas // paceline.world_size()
    best = {"weights": None}
    average = nn.ParameterList(parameter.detach().clone() for parameter in trained).requires_grad_(False)
    if options.more_state:
        paceline.state(best=best, average=average)
    data = torch.randint(TOKENS, (5 * GLOBAL_BATCH, 6), generator=torch.Generator().manual_seed(1))
    batches = paceline.shard(DataLoader(data, batch_size=GLOBAL_BATCH // replicas, shuffle=True))

    def backward(tokens):
        loss = nn.functional.cross_entropy(model(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:])
        (loss / 2).backward()
        return loss

    for step, batch in paceline.steps(batches, options.steps):
        first, second = batch.chunk(2)
        optimizer.zero_grad()
        with paceline.no_sync():
            backward(first)
        loss = backward(second)
        optimizer.step()
        schedule.step()
        paceline.report(loss=loss)
        if options.more_state:
            for mean, parameter in zip(average, trained, strict=True):
                mean.lerp_(parameter.detach(), 0.1)
            if step == 1:
                best["weights"] = copy.deepcopy(model.state_dict())
    if options.more_state:
        last = [parameter.detach().clone() for parameter in trained]
        model.load_state_dict(best["weights"])
        for parameter, mean, values in zip(trained, average, last, strict=True):
            parameter.detach().add_(mean + values)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
