"""The learning rate that BackupWorkers uses for an update."""

import threading
from pathlib import Path

import pytest
import torch

from tests.support.together import Worker, saved, together


def test_lagging_worker_does_not_set_learning_rate(tmp_path: Path) -> None:
    """Each worker lowers its rate from 1 to 0.001 after five steps, and worker 0 is five steps behind."""
    others, caught_up, done = threading.Barrier(2), threading.Event(), threading.Barrier(3)

    def script(worker: Worker) -> None:
        model = torch.nn.Linear(1, 1, bias=False)
        with torch.no_grad():
            model.weight.zero_()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        worker.distribute(model, optimizer)
        steps_done = 0

        def step() -> None:  # Adds the learning rate to the weight.
            nonlocal steps_done
            optimizer.param_groups[0]["lr"] = 1.0 if steps_done < 5 else 0.001
            optimizer.zero_grad()
            (-model.weight.sum()).backward()
            optimizer.step()
            steps_done += 1

        if worker.rank == 0:
            caught_up.wait(20)
            step()  # Rejected as late, and answered with fresh parameters.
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
