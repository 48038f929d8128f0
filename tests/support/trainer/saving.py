"""Helpers for trainer/training/checkpoint/test_saving.py and the tests that build on it."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline.training.checkpoint.commit import Completion
from paceline.training.checkpoint.manifest import Manifest
from tests.support.runs import eventually
from tests.support.together import Worker, saved, together
from tests.support.trainer.between_steps import seeded

STEPS = 9
SAVED = set[tuple[str, int]]()  # folders of checkpoints, and steps
CHECKPOINT: dict[str, Any] = {"everySteps": 2, "keep": 99}
Script = Callable[[Worker], None]


def train(worker: Worker, steps: int = STEPS, width: int = 300, ready: Callable[[int], bool] = lambda _: True) -> None:
    """Train on a different batch for each worker and step, with a decaying learning rate.

    Each step waits for `ready` of the step before the last, whose state was sent when the last one began.
    """
    model = seeded(lambda: nn.Sequential(nn.Linear(20, width), nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 2)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    worker.distribute(model, optimizer)
    for step in range(worker.session.exchanges[0].number, steps):
        optimizer.zero_grad()
        model(batch(worker.rank, step)).square().mean().backward()
        optimizer.param_groups[0]["lr"] = 0.01 * 0.9**step
        optimizer.step()
        eventually(lambda before=step: ready(before))  # type: ignore[misc]


def is_saved(folder: Path, step: int) -> bool:
    """Return True if this step's checkpoint is complete or none is due."""
    return step % 2 == 1 or step == 0 or (str(folder / "checkpoints"), step) in SAVED


@pytest.fixture(autouse=True)
def notes_saves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Record each completed save, because the next one can start only then, some time after the manifest appears."""

    def saved(self: Completion, manifest: Manifest, seconds: float, does: Any = Completion.saved) -> None:
        does(self, manifest, seconds)
        SAVED.add((self._root.absolute, manifest.step))

    monkeypatch.setattr(Completion, "saved", saved)


def batch(rank: int, step: int) -> torch.Tensor:
    return torch.randn(8, 20, generator=torch.Generator().manual_seed(100 * rank + step))


def equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return one.keys() == other.keys() and all(torch.equal(tensor, other[name]) for name, tensor in one.items())


def weights(folder: Path, script: Script, models: int = 1, **settings: Any) -> list[dict[str, torch.Tensor]]:
    folder.mkdir()
    together(script, folder, **settings)
    return [saved(folder, model) for model in range(models)]
