"""A model with every kind of embedding table, and its training on servers and in one process."""

import torch
from torch import nn

from paceline.optim import RowWiseAdagrad
from paceline.training.model import embeddings
from tests.support.inprocess import SEEDING

ROWS = 700  # Three stripes, the last of them incomplete.
STEPS = 5


class Recommender(nn.Module):
    """Two banks. `goods` is used twice, and `rare` only in every other step."""

    def __init__(self, device="cpu", dtype=torch.float64):
        super().__init__()
        options = {"sparse": True, "device": device, "dtype": dtype}
        self.tables = nn.ModuleDict(
            {
                "goods": nn.Embedding(ROWS, 4, padding_idx=300, **options),
                "rare": nn.Embedding(9, 4, **options),
                "tags": nn.EmbeddingBag(ROWS, 4, mode="mean", padding_idx=1, **options),
                "weighted": nn.EmbeddingBag(ROWS, 3, mode="sum", include_last_offset=True, padding_idx=1, **options),
            }
        )
        self.importance = nn.Parameter(torch.rand(12, dtype=dtype))
        self.head = nn.Linear(15, 1, dtype=dtype)

    def dense(self):
        return [self.importance, *self.head.parameters()]

    def forward(self, ids, uses_rare):
        tables = self.tables
        offsets = torch.tensor([0, 5, 5, 6, 12])  # The second bag is empty.
        parts = [
            tables["goods"](ids[:, 0]),
            tables["goods"](ids[:, 1:]).sum(1),
            tables["tags"](ids),
            tables["weighted"](ids.flatten(), offsets, self.importance),
        ]
        if uses_rare:
            parts[0] = parts[0] + tables["rare"](ids[:, 0].int() % 9)
        return self.head(torch.cat(parts, 1).tanh())


def build(**options):
    with SEEDING:
        torch.manual_seed(3)
        model = Recommender(**options)
        embeddings.draw_seeds(model)  # Workers in threads would draw them at the same time.
        return model


def batch(step, rank):
    """Return ids that repeat within a batch and between workers, and include the padding ids."""
    choices = torch.tensor([0, 1, 2, 255, 256, 300, 511, 512, ROWS - 1, 17 + step, 400 + rank])
    return choices[torch.randint(len(choices), (4, 3), generator=torch.Generator().manual_seed(100 * step + rank))]


def loss(model, step, rank):
    return (model(batch(step, rank), uses_rare=step % 2 == 1 and rank == 0) - 1).square().mean()


OPTIMIZERS = {
    "SGD": lambda model: [
        torch.optim.SGD([{"params": model.tables.parameters()}, {"params": model.dense(), "momentum": 0.9}], lr=0.3)
    ],
    "Adagrad": lambda model: [
        torch.optim.Adagrad(model.parameters(), lr=0.3, lr_decay=0.1, initial_accumulator_value=0.1)
    ],
    "SparseAdam": lambda model: [
        torch.optim.Adam(model.dense(), lr=0.05),
        torch.optim.SparseAdam(model.tables.parameters(), lr=0.05, maximize=True),
    ],
    "RowWiseAdagrad": lambda model: [
        RowWiseAdagrad(model.tables.parameters(), lr=0.3),
        torch.optim.AdamW(model.dense(), lr=0.05),
    ],
}


def train(model, optimizers, ranks, steps=range(STEPS), before_step=lambda: None):
    """Make steps with the mean gradient of these workers' batches, accumulated one after the other."""
    for step in steps:
        for optimizer in optimizers:
            optimizer.zero_grad()
        for rank in ranks:
            (loss(model, step, rank) / len(ranks)).backward()
        before_step()
        for optimizer in optimizers:
            optimizer.step()


def one_process(name, workers, steps=STEPS, **options):
    """Return the weights after training in one process."""
    model = build(**options)
    optimizers = OPTIMIZERS[name](model)
    for optimizer in optimizers:
        embeddings.materialize(model, optimizer)
    train(model, optimizers, range(workers), range(steps))
    return model.state_dict()


def distributed(worker, name, **options):
    """Return a model and its optimizers that have joined the training."""
    model = build(**options)
    optimizers = OPTIMIZERS[name](model)
    for optimizer in optimizers:
        worker.distribute(model, optimizer)
    return model, optimizers


def assert_close(actual, expected, tolerance=1e-12):
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=tolerance)
