"""Workers whose datasets have one length but different samples get a warning."""

from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, DistributedSampler, TensorDataset

from tests.support.trainer.sampling import no_counting_for_others, workers  # noqa: F401 - a fixture

WARNING = "worker-1 and worker-0 seem to hold different samples"


class Holder(Dataset):
    """A script's own dataset, with an attribute that differs between workers for good reason."""

    def __init__(self, samples):
        self.samples = samples
        self.cache = f"/cache/{id(self)}"
        self.reads = 0

    def __len__(self):
        return 40

    def __getitem__(self, index):
        self.reads += 1
        return index


KINDS = {
    "tensors": lambda ids: TensorDataset(torch.zeros(40), torch.tensor(ids)),
    "list": lambda ids: ids,
    "array": lambda ids: Holder(np.array(ids)),
    "paths": lambda ids: Holder([Path(f"{number}.png") for number in ids]),
    "columns": lambda ids: Holder({"input_ids": [[number] for number in ids]}),
    "table": lambda ids: Holder(pd.DataFrame({"name": [f"row {number}" for number in ids]})),
    "concatenation": lambda ids: ConcatDataset([TensorDataset(torch.tensor(part)) for part in (ids[:10], ids[10:])]),
    "hugging face": lambda ids: datasets.Dataset.from_dict({"id": list(range(50))}).select(ids),
}


def split(seed):
    return np.random.default_rng(seed).permutation(50)[:40].tolist()


@pytest.mark.parametrize("kind", KINDS)
def test_split_without_a_common_seed_warns(kind, caplog):
    for seeds, warnings in (((0, 0), 0), ((0, 1), 1)):
        for worker, seed in zip(workers(2), seeds, strict=True):
            batches = worker.shard(DataLoader(KINDS[kind](split(seed)), 4, shuffle=True))
            worker.epoch(batches)
            worker.epoch(batches)
        assert caplog.text.count(WARNING) == warnings


def test_dataset_comparison_reads_no_samples():
    dataset = Holder(split(0))
    worker, _ = workers(2)
    worker.epoch(worker.shard(DataLoader(dataset, 4)))
    assert dataset.reads == 20


def test_data_behind_a_distributed_sampler_is_compared(caplog):
    for worker in workers(2):
        dataset = Holder(split(worker.rank))
        worker.epoch(worker.shard(DataLoader(dataset, 4, sampler=DistributedSampler(dataset, 2, worker.rank))))
    assert WARNING in caplog.text


@pytest.mark.parametrize("presharded", [True, False])
def test_explicit_presharded_skips_the_comparison(presharded, caplog):
    for worker in workers(2):
        worker.epoch(worker.shard(DataLoader(Holder(split(worker.rank)), 4), presharded))
    assert not caplog.text
