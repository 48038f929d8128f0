"""A worker of `large_table`. In a turn of no steps, worker 0 stores a sample of the rows."""

import json
import sys
from typing import Any

import numpy
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

import paceline
from benchmarks.click_data import zipf_ids
from benchmarks.turns import take_turns
from paceline.optim import RowWiseAdagrad

IDS_PER_SAMPLE = 8
SAMPLED_ROWS = 4096  # Of those that the first batch trains, and as many that are spread over the whole table.
BATCHES = 1024  # More than any run uses.


class Model(nn.Module):
    """One table and a linear head."""

    def __init__(self, rows: int, width: int) -> None:
        super().__init__()
        self.table = nn.EmbeddingBag(rows, width, sparse=True, device="meta")
        self.head = nn.Linear(width, 1)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting whether a sample's first id is odd."""
        return functional.binary_cross_entropy_with_logits(self.head(self.table(ids))[:, 0], (ids[:, 0] % 2).float())


def main(settings: dict[str, Any]) -> None:
    """Work until the benchmark closes its connection."""
    rows = settings["rows"]
    torch.manual_seed(0)
    model = Model(rows, settings["width"])
    optimizers = [torch.optim.Adagrad(model.head.parameters(), lr=0.01), RowWiseAdagrad([model.table.weight], lr=0.1)]
    for optimizer in optimizers:
        paceline.distribute(model, optimizer)

    def ids_of(batch: int) -> torch.Tensor:
        size = (settings["batch_size"], IDS_PER_SAMPLE)
        return torch.from_numpy(zipf_ids(numpy.random.default_rng(batch), rows, size))

    batches = iter(paceline.shard(DataLoader(range(BATCHES), batch_size=1)))
    sampled = torch.cat(
        [ids_of(0).flatten()[:SAMPLED_ROWS], torch.linspace(0, rows - 1, SAMPLED_ROWS, dtype=torch.float64).long()]
    )

    def make_steps(count: int) -> None:
        """Train, or for a count of 0, store the sample. The time of training therefore includes no sampling."""
        for _ in range(count):
            loss = model(ids_of(int(next(batches))))
            model.zero_grad()
            loss.backward()
            for optimizer in optimizers:
                optimizer.step()
        if count == 0 and settings["rank"] == 0:
            with torch.no_grad():
                numpy.save(settings["sample_file"], model.table.weight[sampled].numpy())

    take_turns(settings["folder"], make_steps)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
