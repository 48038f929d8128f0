"""Loaders with state_dict() and load_state_dict() resume through them, from a snapshot after any step."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from tests.support.trainer.resume_data_position import WORLD_SIZE, Script
from tests.support.trainer.sampling import no_counting_for_others  # noqa: F401 - a fixture

SAMPLES = 6 * WORLD_SIZE  # Three batches of two for each worker.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated", "ignore:This DataLoader will create"),
]


class Augmented(Dataset[Any]):
    """Numbers with noise from the global generator, or without in a loader's process, whose noise is not restored."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> torch.Tensor:
        return index + torch.rand(()) * (get_worker_info() is None)


class Resumable(IterableDataset[int]):
    """A stream that is split among a loader's processes, and continues at its saved index."""

    index = 0

    def __iter__(self) -> Iterator[int]:
        info = get_worker_info()
        own = range(SAMPLES)[info.id :: info.num_workers] if info else range(SAMPLES)
        while self.index < len(own):
            self.index += 1
            yield own[self.index - 1]
        self.index = 0

    def state_dict(self) -> dict[str, int]:
        return {"index": self.index}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.index = state["index"]


class Queue:
    """A loader that never restarts: each epoch has the next batches, so only its state can tell where it is."""

    def __init__(self) -> None:
        self.next = 0
        self.end = len(self)
        self.reads = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while self.next < self.end:
            self.next += 1
            self.reads += 1
            yield torch.tensor([self.next])
        self.end += len(self)

    def __len__(self) -> int:
        return SAMPLES // 2

    def state_dict(self) -> dict[str, Any]:
        return {"next": self.next, "end": self.end}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.next = state["next"]
        self.end = state["end"]


class Restarting:
    """A loader that starts from the beginning, except in the first iteration after a state was loaded."""

    start = index = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        self.index, self.start = self.start, 0
        while self.index < SAMPLES // 2:
            self.index += 1
            yield torch.tensor([self.index])

    def __len__(self) -> int:
        return SAMPLES // 2

    def state_dict(self) -> dict[str, int]:
        return {"index": self.index}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["index"]


def distributed() -> StatefulDataLoader[Any]:
    data = Augmented()
    return StatefulDataLoader(data, 2, sampler=StatefulDistributedSampler(data, WORLD_SIZE, 0))


LOADERS: dict[str, Callable[[], Any]] = {
    "map": lambda: StatefulDataLoader(Augmented(), 2, shuffle=True),
    "iterable": lambda: StatefulDataLoader(Resumable(), 2),
    "distributed sampler": distributed,
    "queue": Queue,
    "restarting": Restarting,
    "map with processes": lambda: StatefulDataLoader(Augmented(), 2, shuffle=True, num_workers=2),
    "iterable with processes": lambda: StatefulDataLoader(Resumable(), 2, num_workers=2),
    "persistent processes": lambda: StatefulDataLoader(
        Augmented(), 2, shuffle=True, num_workers=1, persistent_workers=True
    ),
}


def train(script: Script, loader: Any, loop: str) -> None:
    if loop == "registered":
        script.state(loader=loader)
    batches = script.shard(loader)
    for _ in range(3) if loop == "range" else batches.epochs(3):
        for batch in batches:
            script.step(batch)
            if loop == "break" and script.number % 2 == 0:
                break


@pytest.mark.parametrize(
    ("name", "loop"),
    [
        pytest.param(name, loop, marks=[pytest.mark.sweep] if "processes" in name else [])
        for name in LOADERS
        for loop in ("epochs", "range", "break", "registered")
        if (name, loop) != ("restarting", "break")  # Its state cannot say that the loop has left the iteration.
    ],
)
def test_resumed_stateful_loader_yields_the_same_batches(name: str, loop: str) -> None:
    store: dict[str, Any] = {}
    whole = Script(0, store, b"", tuple(range(1, 7)))
    train(whole, LOADERS[name](), loop)
    assert len(whole.states) >= 3
    for step, state in whole.states.items():
        resumed = Script(0, store, state, ())
        train(resumed, LOADERS[name](), loop)
        assert resumed.seen == whole.seen[step:], step


def test_completed_batches_are_not_read_again() -> None:
    whole = Script(0, {}, b"", (5,))
    train(whole, Queue(), "epochs")
    queue = Queue()
    train(Script(0, {}, whole.states[5], ()), queue, "epochs")
    assert queue.reads == (9 - 5) * WORLD_SIZE


def test_unserializable_loader_state_is_skipped_with_warning(caplog: pytest.LogCaptureFixture) -> None:
    class Opaque(Queue):
        def state_dict(self) -> dict[str, Any]:
            return {"file": object()}

    whole = Script(0, {}, b"", (2,))
    train(whole, Opaque(), "epochs")
    resumed = Script(0, {}, whole.states[2], ())
    train(resumed, Opaque(), "epochs")
    assert resumed.seen == whole.seen[2:]
    assert "a resume will read the epoch's batches again" in caplog.text
