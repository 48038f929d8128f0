"""Helpers for trainer/training/recovery/test_min_replicas.py and the tests that build on it."""

import math
from pathlib import Path
from typing import Any

from paceline.training.backends.parameter_server.server.sequencer import read_arrivals
from paceline_core.updates.replay import ArrivalEntry
from tests.support.runs import eventually, manifest

WORKERS, EPOCHS, BATCHES = 3, 15, 12  # batches of each worker in each epoch
SAMPLES = WORKERS * BATCHES * 4
WAIT_WHILE_HELD = """
while os.environ.get("PACELINE_INCARNATION", "0") != "0" and os.path.exists(os.environ["SEEN"] + "-held"):
    time.sleep(0.05)
"""
# A batch is identified by its first sample.
SCRIPT = f"""
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
{WAIT_WHILE_HELD}
data = torch.utils.data.TensorDataset(torch.arange({SAMPLES}), torch.randn({SAMPLES}, 6))
model = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 1))
model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters(), lr=0.01))
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.9)
paceline.state(schedule=schedule)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=4, shuffle=True))
seen, step = open(f"{{os.environ['SEEN']}}-{{paceline.rank()}}", "a"), 0
for epoch in range(int(os.environ.get("EPOCHS", {EPOCHS}))):
    for which, x in loader:
        print(*which.tolist(), file=seen, flush=True)
        time.sleep(0 if os.path.exists(os.environ["SEEN"] + "-enough") else 0.08)
        optimizer.zero_grad()
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        schedule.step()
        with torch.no_grad():
            for p in model.parameters(): p.clamp_(-2, 2)
        paceline.report(loss=loss.item())
"""


def asked(least: int = 2, how: str = "Continue", **checkpoint: Any) -> dict[str, Any]:
    document = manifest(
        ["python", "train.py"], workers=WORKERS, servers=2, checkpoint={"everySteps": 1000} | checkpoint
    )
    document["spec"]["workers"] |= {"minReplicas": least, "onLoss": how}
    return document


def hold_replacements(folder: Path) -> None:
    """Make replacement workers wait before they join."""
    (folder / "seen-held").touch()


def release_replacements(folder: Path) -> None:
    (folder / "seen-held").unlink()


def wait_until_dropped(folder: Path, worker: int) -> None:
    eventually(lambda: f"worker-{worker}: the others continue without it until its replacement joins" in output(folder))


def seen(folder: Path, worker: int) -> list[str]:
    file = folder / f"seen-{worker}"
    return file.read_text().splitlines() if file.exists() else []


def applied(log: Path, until: float = math.inf) -> list[ArrivalEntry]:
    """Return the applied pushes up to version `until`, and check that both shards agree."""
    logs = [read_arrivals(log / f"arrivals-ps-{shard}.csv") for shard in (0, 1)]
    first, second = ([e for e in entries if e.kind == "apply" and e.version <= until] for entries in logs)
    assert first == second
    return first


def every_sample_once(folder: Path, counted: list[ArrivalEntry], epochs: int = EPOCHS) -> None:
    """Check that each worker's steps were applied once, in order, and that each epoch covered every sample."""
    shares = []
    for worker in range(WORKERS):
        assert [e.step for e in counted if e.worker == worker] == list(range(1, epochs * BATCHES + 1)), worker
        batches = list(dict.fromkeys(seen(folder, worker)))  # a step that is made again has the same
        assert len(batches) == epochs * BATCHES
        shares.append(batches)
    for epoch in range(epochs):
        of_all = [batch for share in shares for batch in share[epoch * BATCHES : (epoch + 1) * BATCHES]]
        assert sorted(int(sample) for batch in of_all for sample in batch.split()) == list(range(SAMPLES)), epoch


def output(folder: Path) -> str:
    return (folder / "output").read_text()
