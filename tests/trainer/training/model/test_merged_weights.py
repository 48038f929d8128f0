"""Merging the servers' weight files byte by byte gives the file that torch would write."""

import hashlib
import math
import tracemalloc
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

from paceline.training.checkpoint import weights
from paceline.training.model import merged_weights, sharded_weights, weight_files
from paceline.training.model.signature import ITEM_BYTES
from paceline.training.worker import final_weights
from tests.support.trainer.merged_weights import written


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = torch.nn.Sequential(
            torch.nn.Linear(5, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2).bfloat16()
        )
        self.tied = torch.nn.Linear(5, 3)
        self.tied.weight = self.body[0].weight
        self.again = self.body[1]  # as a whole, with its buffers
        self.scale = torch.nn.Parameter(torch.tensor(2.0, dtype=torch.float64))
        self.short = torch.nn.Parameter(torch.randn(7).half())
        self.nothing = torch.nn.Parameter(torch.empty(0, 4))
        for number, dtype in enumerate(ITEM_BYTES):
            self.register_buffer(f"buffer{number}", torch.ones(2, 3).to(getattr(torch, dtype)))


@pytest.mark.parametrize("shards", [1, 3])
def test_merged_file_equals_the_one_torch_writes(tmp_path: Path, shards: int) -> None:
    torch.manual_seed(0)
    model = Model()
    written(tmp_path, model, shards)
    digest, odd = merged_weights.merge(tmp_path)
    assert odd is None
    weights.save(model.state_dict(), tmp_path / "expected.safetensors")
    expected = (tmp_path / "expected.safetensors").read_bytes()
    assert (tmp_path / weight_files.FILE).read_bytes() == expected
    assert digest == hashlib.sha256(expected).hexdigest()
    assert not list(tmp_path.glob("weights-ps-*"))
    assert merged_weights.merge(tmp_path)[0] == digest, "it is there already"


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "bfloat16", "complex64"])
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_non_finite_tensor_is_named(tmp_path: Path, dtype: str, value: float) -> None:
    def first_not_finite(trained: float, buffer: float) -> str | None:
        model = torch.nn.Module()
        model.register_buffer("mask", torch.tensor([1.0, buffer]).to(getattr(torch, dtype)))
        model.register_buffer("count", torch.tensor([-1]))
        model.weight = torch.nn.Parameter(torch.tensor([-3e4, 0.0, trained]).to(getattr(torch, dtype)).real)
        folder = tmp_path / f"{trained}-{buffer}"
        folder.mkdir()
        written(folder, model, shards=2)
        return merged_weights.merge(folder)[1]

    assert first_not_finite(1.0, 1.0) is None
    assert first_not_finite(value, value) == "weight"
    assert first_not_finite(1.0, value) == ("mask" if math.isnan(value) else None)


def test_merge_needs_memory_for_only_a_few_tensors(tmp_path: Path) -> None:
    """A run of a pretrained model may leave many gigabytes on a laptop."""
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(16)))
    written(tmp_path, model, shards=3)
    tracemalloc.start()
    try:
        merged_weights.merge(tmp_path)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 0.25 * sum(parameter.nbytes for parameter in model.parameters())


def test_missing_worker_of_a_sharded_model_is_reported(tmp_path: Path) -> None:
    """The tensors of the other workers may look complete, because replicas take turns."""
    metadata = sharded_weights.metadata({"bias": sharded_weights.ChunkPlacement((0,), (2,), ("bias",))})
    path = tmp_path / weight_files.worker_file(0)
    weights.save({"bias": torch.ones(2)}, path, metadata | {sharded_weights.WORKERS: "2"})
    with pytest.raises(ValueError, match="the weights of worker-1 are missing"):
        merged_weights.merge(tmp_path)


def test_missing_shard_is_reported(tmp_path: Path) -> None:
    written(tmp_path, torch.nn.Linear(4, 2), 2)
    (tmp_path / weight_files.shard_file(1)).unlink()
    with pytest.raises(ValueError, match="bias has 4 bytes, expected 8"):
        merged_weights.merge(tmp_path)


def test_model_that_lost_parameters_replaces_that_of_the_servers(tmp_path: Path) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))
    written(tmp_path, model, shards=2)
    launch = SimpleNamespace(output=tmp_path, spec=SimpleNamespace(knobs=SimpleNamespace(waits_for_all=True)))
    on_servers = final_weights.ModelOnServers(launch, 0, model)
    on_servers.save_rest()
    assert not list(tmp_path.glob("weights-worker-*"))
    del model[2]
    model[0].weight.detach().add_(1)
    on_servers.save_rest()
    merged_weights.merge(tmp_path)
    torch.testing.assert_close(load_file(tmp_path / weight_files.FILE), model.state_dict())
    assert not list(tmp_path.glob("weights-*"))
