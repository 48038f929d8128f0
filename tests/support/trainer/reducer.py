"""Helpers for trainer/training/backends/all_reduce/test_reducer.py and the tests that build on it."""

import torch


def data(rank: int, number: int) -> torch.Tensor:
    return torch.randn(5, 8, generator=torch.Generator().manual_seed(100 * rank + number))
