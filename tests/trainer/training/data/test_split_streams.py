"""Streams that split themselves: Hugging Face datasets by their shards, and others with presharded=True."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import datasets
import pytest
from accelerate import skip_first_batches
from datasets.distributed import split_dataset_by_node
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from paceline_core.errors import UsageError
from tests.support.runs import Run
from tests.support.trainer.resume_data_position import WORLD_SIZE, Script
from tests.support.trainer.sampling import loader, no_counting_for_others, workers  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")]


def rows(files: list[int]) -> Iterator[dict[str, int]]:
    for file in files:
        yield from ({"id": 4 * file + row} for row in range(4))


def files(count: int) -> Any:
    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"files": list(range(count))})


def ids(batches: list[Any]) -> list[int]:
    return [int(each) for batch in batches for each in batch["id"]]


@pytest.mark.parametrize(
    ("count", "presharded", "first"),
    [(4, None, [0, 1, 2, 3, 8, 9, 10, 11]), (3, None, [0, 1, 4, 5, 8, 9]), (2, False, [0, 1, 4, 5])],
)
def test_shards_are_split_if_they_divide_evenly(count: int, presharded: bool | None, first: list[int]) -> None:
    parts = [ids(w.epoch(w.shard(DataLoader(files(count), 2), presharded))) for w in workers(2)]
    assert parts[0] == first
    assert sorted(parts[0] + parts[1]) == list(range(4 * count))


@pytest.mark.parametrize("split", [split_dataset_by_node, lambda data, rank, count: data.shard(count, rank)])
def test_already_split_dataset_warns(split: Any, caplog: pytest.LogCaptureFixture) -> None:
    [w.epoch(w.shard(DataLoader(split(files(4), w.rank, 2), 2))) for w in workers(2)]
    assert "may lose samples" in caplog.text
    assert "presharded=True" in caplog.text


@pytest.mark.parametrize(
    ("kind", "saved_with", "resumed_with"),
    [
        (DataLoader, None, None),
        (StatefulDataLoader, None, None),
        (StatefulDataLoader, False, False),
        (DataLoader, False, None),
    ],
    ids=["plain", "stateful", "stateful and whole", "a checkpoint of the whole stream"],
)
def test_resumed_stream_yields_the_same_batches(kind: Any, saved_with: bool | None, resumed_with: bool | None) -> None:
    def train(script: Script, presharded: bool | None) -> None:
        batches = script.worker.shard(kind(files(2 * WORLD_SIZE), 2), presharded)
        for _ in batches.epochs(3):
            for batch in batches:
                script.step(batch["id"])

    whole = Script(0, {}, b"", (3, 4, 5, 8))
    train(whole, saved_with)
    for step, state in whole.states.items():
        resumed = Script(0, {}, state, ())
        train(resumed, resumed_with)
        assert resumed.seen == whole.seen[step:], step


def test_rebuilding_a_sharded_loader_is_refused() -> None:
    worker, _ = workers(2)
    for whole in loader(), DataLoader(files(2), 2):
        with pytest.raises(UsageError, match="skip_first_batches"):
            skip_first_batches(worker.shard(whole), 1)
    assert len(skip_first_batches(worker.shard(loader(), presharded=True), 1)) == 9


UNEVEN = """
import os, signal, time, torch, paceline
rank = paceline.rank()
class Share(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(100 * rank, 100 * rank + (8, 3)[rank]))
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
batches = paceline.shard(torch.utils.data.DataLoader(Share(), 1), presharded=True)
for epoch in paceline.epochs(batches, 2):
    seen = []
    for x in batches:
        if os.path.exists("kill") and (rank, epoch, len(seen)) == (1, 1, 5):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(x[:, None] / 100).pow(2).mean().backward()
        optimizer.step()
        seen.append(int(x))
        time.sleep(0.02)
    print("trained", seen)
with torch.no_grad():
    print("evaluated", [int(x) for x in batches])
"""


@pytest.mark.parametrize("topology", ["AllReduce", "ParameterServer"])
def test_shorter_shard_is_padded_only_in_training(run: Run, tmp_path: Path, topology: str) -> None:
    spec = {
        "strategy": "AllReduce" if topology == "AllReduce" else "Synchronous",
        "checkpoint": {"everySteps": 5, "keep": 9},
    }
    whole = run(UNEVEN, **spec)
    assert whole.code == 0, whole.output
    assert whole.output.count("trained [0, 1, 2, 3, 4, 5, 6, 7]") == 2
    assert whole.output.count("trained [100, 101, 102, 100, 101, 102, 100, 101]") == 2
    assert "evaluated [100, 101, 102]" in whole.output
    assert "paceline.epochs" not in whole.output
    (tmp_path / "kill").touch()
    first = min((whole.folder / "checkpoints").glob("step-*"))
    disturbed = run(UNEVEN, "--resume", str(shutil.copytree(first, tmp_path / first.name)), **spec)
    assert disturbed.code == 0, disturbed.output
    assert len(disturbed.result["restarts"]) == 1
    assert disturbed.result["weights_sha256"] == whole.result["weights_sha256"]
