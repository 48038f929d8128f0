"""What d6ab2bd6 added to the API that public_api.py uses. Do not adapt it to new code."""

import torch
from torch.utils.data import DataLoader

import paceline
from paceline_core import errors

balanced = paceline.shard(DataLoader(torch.ones(4, 2)), lengths=[1, 2, 3, 4])
assert [step for step, _ in paceline.steps(batches=balanced, total=2)] == [0, 1]
paceline.init_table(table=torch.nn.Embedding(4, 2, sparse=True, device="meta"), std=0.5)
paceline.prefetch(ids={})
assert isinstance(errors.ResultsNotSaved("text"), paceline.PacelineError)
assert paceline.GpuMissing is errors.GpuMissing
