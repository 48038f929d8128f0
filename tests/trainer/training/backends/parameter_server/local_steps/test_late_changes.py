"""LocalSteps with late and encoded changes."""

import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from tests.support import inprocess
from tests.support.together import Worker, saved, together


def one_weight(worker: Worker) -> Callable[..., None]:
    """Return a step function whose default gradient adds 1 to the only weight."""
    model = torch.nn.Linear(1, 1, bias=False)
    with torch.no_grad():
        model.weight.zero_()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    worker.distribute(model, optimizer)

    def step(gradient: float = -1.0) -> None:
        optimizer.zero_grad()
        (model.weight.sum() * gradient).backward()
        optimizer.step()

    return step


def test_late_final_change_is_merged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Worker 1 sends its round of two steps just after the update, and then both scripts end."""
    monkeypatch.setitem(
        inprocess.UPDATES_EACH_STEP, "LocalSteps", {"localSteps": {"steps": 2, "quorum": 1, "graceSeconds": 0}}
    )
    began, updated, measured = threading.Event(), threading.Event(), threading.Barrier(2)

    def script(worker: Worker) -> None:
        step = one_weight(worker)
        if worker.rank == 0:
            began.wait(20)
            step()
            step()
            updated.set()
        else:
            step()
            began.set()
            updated.wait(20)
            step()
        measured.wait(20)  # Both scripts end together.

    together(script, tmp_path, workers=2, strategy="LocalSteps")
    assert float(saved(tmp_path)["weight"]) == pytest.approx(4.0), "worker 1's 2 steps are in no update"


def test_stale_nan_change_does_not_fail_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rejected change leaves NaN in the encoding's residual, which is sent with the next change."""
    settings = {"steps": 1, "quorum": 1, "graceSeconds": 0, "maxStaleness": 0, "encoding": "Int8"}
    monkeypatch.setitem(inprocess.UPDATES_EACH_STEP, "LocalSteps", {"localSteps": settings})
    updated, ended = threading.Event(), threading.Event()

    def script(worker: Worker) -> None:
        step = one_weight(worker)
        if worker.rank == 0:
            step()
            updated.set()
            ended.wait(20)
            return
        updated.wait(20)
        try:
            step(float("nan"))  # Both stale and NaN.
            step()
        finally:
            ended.set()

    together(script, tmp_path, workers=2, strategy="LocalSteps")


def test_int8_encoding_keeps_batchnorm_variances_nonnegative(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    local = {"localSteps": {"steps": 50, "encoding": "Int8"}}
    monkeypatch.setitem(inprocess.UPDATES_EACH_STEP, "LocalSteps", local)
    torch.manual_seed(1)
    scale = torch.logspace(-2, 1.5, 16)  # features with standard deviations of 0.01 to 30
    data = [torch.randn(32, 16) * scale for _ in range(100)]

    def script(worker: Worker) -> tuple[torch.Tensor, torch.Tensor]:
        model = torch.nn.Sequential(torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        worker.distribute(model, optimizer)
        for x in data:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        with torch.no_grad():
            return model[0].running_var.clone(), model.eval()(data[0])

    [(variances, predicted)] = together(script, tmp_path, workers=1, strategy="LocalSteps")
    assert float(variances.min()) >= 0, variances
    assert torch.isfinite(predicted).all()
