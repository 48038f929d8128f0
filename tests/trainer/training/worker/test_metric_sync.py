"""torchmetrics gives the right value, or a message names the fix."""

import pytest

from paceline.base.terminal import script_warnings
from paceline.training.worker import metric_sync
from paceline_core.lifecycle.launch import Role
from tests.support.runs import Run, eventually
from tests.support.trainer.ring import launch

pytestmark = pytest.mark.slow

START = """
import torch, paceline
model = torch.nn.Linear(4, 1)
paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
import torchmetrics
def score(name, **options):
    metric = torchmetrics.MeanMetric(**options)
    metric(float(paceline.rank()))
    print(name, metric.compute().item(), flush=True)
"""
CURES = """
if paceline.rank() == 0:
    score("alone", sync_on_compute=False)
score("gathered", dist_sync_fn=lambda tensor, group: paceline.all_gather(tensor), distributed_available_fn=lambda: True)
score("default")
"""


@pytest.mark.parametrize(("strategy", "warns"), [("Synchronous", True), ("AllReduce", False)])
def test_unsynced_metric_warns_and_the_fixes_work(run: Run, strategy: str, warns: bool) -> None:
    outcome = run(START + CURES, strategy=strategy)
    assert outcome.code == 0, outcome.output
    assert "alone 0.0" in outcome.output
    assert outcome.output.count("gathered 0.5") == 2
    assert outcome.output.count("default 0.5") == (0 if warns else 2)
    assert ("covers only one worker's data" in outcome.output) == warns


@pytest.mark.parametrize(("strategy", "code"), [("Synchronous", 0), ("AllReduce", 1)])
def test_evaluation_on_rank_0_works_or_names_the_fix(run: Run, strategy: str, code: int) -> None:
    outcome = run(START + "if paceline.rank() == 0: score('alone')", strategy=strategy)
    assert outcome.code == code, outcome.output
    assert ("sync_on_compute=False" in outcome.output) == bool(code)


def test_worker_blocked_in_metric_sync_names_the_fix(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(metric_sync, "WAIT_SECONDS", 0.0)
    monkeypatch.setattr(metric_sync, "_warn_once", script_warnings.WarnOnce())
    with metric_sync.watched(launch(Role.WORKER), "Accuracy", is_distributed=True):
        eventually(lambda: "sync_on_compute=False" in caplog.text)
