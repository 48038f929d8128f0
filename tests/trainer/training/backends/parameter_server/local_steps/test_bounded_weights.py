"""LocalSteps with scripts that change the weights after each step, for example to bound them."""

from pathlib import Path

import pytest
import torch

from tests.support import inprocess
from tests.support.together import Worker, saved, together

pytestmark = pytest.mark.slow


def trained(folder: Path, steps: int, bounds: bool, best: float | None = None) -> float:
    """Train one weight on two workers and return its final value; `best` is loaded after the last step."""

    def script(worker: Worker) -> None:
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        worker.distribute(model, optimizer)
        for _ in range(steps):
            optimizer.zero_grad()
            (-(1 + worker.rank) * model.weight).sum().backward()
            optimizer.step()
            if bounds:
                with torch.no_grad():
                    model.weight.mul_(1 - 1e-6)
        if best is not None:
            with torch.no_grad():
                model.weight.fill_(best)

    folder.mkdir()
    together(script, folder, strategy="LocalSteps")
    return saved(folder)["weight"].item()


@pytest.mark.parametrize("overlap", [0, 3])
@pytest.mark.parametrize("steps", [5, 10, 14, 50])
def test_weight_changes_after_steps_preserve_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: int, overlap: int
) -> None:
    local = {"steps": 10, "overlapSteps": overlap}
    monkeypatch.setitem(inprocess.UPDATES_EACH_STEP, "LocalSteps", {"localSteps": local})
    free, bounded = (trained(tmp_path / str(bounds), steps, bounds) for bounds in (False, True))
    assert free > 0.5 * steps
    assert bounded == pytest.approx(free, rel=1e-3)


def test_weights_loaded_at_end_become_final(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(inprocess.UPDATES_EACH_STEP, "LocalSteps", {"localSteps": {"steps": 10}})
    assert trained(tmp_path / "run", 20, bounds=True, best=-3.0) == -3.0
