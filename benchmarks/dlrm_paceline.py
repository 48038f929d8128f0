"""A worker that trains the DLRM-like model with Paceline, on parameter servers or in a ring."""

import json
import sys
from typing import Any

import torch
from torch import nn

import paceline
from benchmarks.click_data import EPSILON, LEARNING_RATE, TABLE_STD, Shape, clicks
from benchmarks.dlrm import DenseLayers, train


class Model(nn.Module):
    """The tables and the dense layers."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.dense = DenseLayers(shape)
        self.tables = nn.ModuleList()
        for _ in range(shape.tables):
            table = nn.Embedding(shape.rows, shape.width, sparse=True, device="meta")
            paceline.init_table(table, std=TABLE_STD)
            self.tables.append(table)

    def forward(self, dense: torch.Tensor, ids: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """Return the loss."""
        return self.dense(dense, [table(own) for table, own in zip(self.tables, ids, strict=True)], labels)


def main(settings: dict[str, Any]) -> None:
    """Work until the benchmark closes its connection."""
    shape = Shape(**settings["shape"])
    dense, ids, labels = map(torch.from_numpy, clicks(shape, settings["rank"]))
    torch.manual_seed(0)
    model = Model(shape)
    optimizer = torch.optim.Adagrad(model.parameters(), lr=LEARNING_RATE, eps=EPSILON)
    paceline.distribute(model, optimizer)

    def loss_of(batch: int) -> torch.Tensor:
        if settings["prefetches"]:
            paceline.prefetch(dict(zip(model.tables, ids[(batch + 1) % shape.batches], strict=True)))
        return model(dense[batch], ids[batch], labels[batch])

    train(settings["folder"], shape, optimizer, loss_of)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
