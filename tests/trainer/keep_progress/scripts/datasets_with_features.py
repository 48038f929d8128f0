"""The data of the jobs in attempts.py. A row has four inputs, and a label."""

import numpy
import torch
from torch.utils.data import Dataset, IterableDataset

ROWS = 24


class Rows(Dataset):
    def __init__(self, script, seed):
        self.inputs = torch.randn(ROWS, 4, generator=torch.Generator().manual_seed(seed))
        self.is_augmented = script.has("augmented")
        self.generator = numpy.random.default_rng(0) if script.has("own generator") else None

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        x = self.inputs[index] + (0.1 * torch.randn(4) if self.is_augmented else 0)
        x = x + (0.1 * self.generator.random() if self.generator else 0)
        return {"x": x, "labels": self.inputs[index].sum()}


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return (self.rows[index] for index in range(ROWS))


def training_data(script, seed):
    return Stream(Rows(script, seed)) if script.has("stream") else Rows(script, seed)


def network():
    layers = [torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1)]
    return torch.nn.Sequential(*layers)
