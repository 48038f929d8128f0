"""A replay of a run of f05779f divides each kind of loader as that release did."""

from typing import Any

import pytest
from torch.utils.data import DataLoader

from paceline.training.data.datasets import DataSets
from paceline.training.data.legacy_shard import legacy_batch_source
from tests.support.sessions import NobodyElse


@pytest.mark.parametrize(
    ("loader", "expected"),
    [
        pytest.param(DataLoader(range(5), batch_size=2, collate_fn=list), [[1, 3], [0]], id="by index, padded"),
        pytest.param(DataLoader(range(5), batch_size=2, collate_fn=list, drop_last=True), [[1, 3]], id="drop_last"),
        pytest.param(DataLoader(range(5), 2, sampler=[4, 3, 2, 1, 0], collate_fn=list), [[2, 1]], id="own sampler"),
        pytest.param([[0], [1], [2], [3], [4]], [[1], [3]], id="list of batches"),
    ],
)
def test_legacy_sharding_gives_rank_1_the_released_batches(loader: Any, expected: list[list[int]]) -> None:
    source = legacy_batch_source(loader, DataSets(NobodyElse()), rank=1, world_size=2)
    assert list(source.batches(0)) == expected
    assert len(source) == len(expected)
