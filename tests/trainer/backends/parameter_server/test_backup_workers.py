"""BackupWorkers: whose learning rate an update has."""

import threading
from pathlib import Path

import pytest
import torch

from tests.support.together import Worker, saved, together


def test_a_worker_that_is_behind_does_not_set_the_learning_rate_of_the_others(tmp_path: Path) -> None:
    """Each script lowers it from 1 to 0.001 after five steps. Worker 0 was slow for a while, and is well again."""
    others, caught_up, done = threading.Barrier(2), threading.Event(), threading.Barrier(3)

    def script(worker: Worker) -> None:
        model = torch.nn.Linear(1, 1, bias=False)
        with torch.no_grad():
            model.weight.zero_()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        worker.distribute(model, optimizer)
        made = 0

        def step() -> None:  # adds the learning rate to the weight
            nonlocal made
            optimizer.param_groups[0]["lr"] = 1.0 if made < 5 else 0.001
            optimizer.zero_grad()
            (-model.weight.sum()).backward()
            optimizer.step()
            made += 1

        if worker.rank == 0:
            caught_up.wait(20)
            step()  # too late for its update: rejected, with fresh parameters
            others.wait(20)
            step()
        else:
            for _ in range(5):
                step()
            if worker.rank == 1:
                caught_up.set()
                others.wait(20)
                step()
        done.wait(20)

    together(script, tmp_path, workers=3, strategy="BackupWorkers")
    assert float(saved(tmp_path)["weight"]) == pytest.approx(5.001)
