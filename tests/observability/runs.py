"""Real local trainings that run until the test stops them."""

import json
import signal
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.runs import command, environment, manifest, write
from tests.support.script_edits import edited

WORKERS, STEPS, PAUSE = 3, 3000, 0.1
SLOW, LATE = "1", 0.15  # the slow worker, and by how many seconds
SCRIPT = f"""
import os, pathlib, time, torch, paceline
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = torch.utils.data.TensorDataset(torch.randn(8 * 4 * {STEPS}, 32))
batches = paceline.shard(torch.utils.data.DataLoader(data, batch_size=8))
BEFORE
model, optimizer = paceline.distribute(model, optimizer, total_steps={STEPS})
for (x,) in batches:
    optimizer.zero_grad()
    loss = model(x).square().mean()
    time.sleep({PAUSE})
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
"""
# All workers begin at once, when everything has been imported: two cores are few for so many processes.
TOGETHER = """
pathlib.Path(f"ready-{os.getpid()}").touch()
while not pathlib.Path("go").exists():
    time.sleep(0.05)
"""
# A slow machine where there is no --slow. Outside the model, the delay would be blamed on the script's line.
SLOW_BY_ITSELF = f"""
class Slow(torch.nn.Module):
    def forward(self, x):
        time.sleep({LATE} * (paceline.rank() == {SLOW}))
        return x
model.append(Slow())
"""
# The model gets a table. Each batch has three distinct rows on server 0 of two, and two on server 1.
TABLE_ROWS = {"0": 3, "1": 2}
TABLE = """
import torch.distributed.tensor  # torch would import it in the first lookup, which delays that step.
class WithTable(torch.nn.Module):
    def __init__(self, dense):
        super().__init__()
        self.dense = dense
        self.table = torch.nn.Embedding(512, 4, sparse=True, device="meta")
    def forward(self, x):
        return self.dense(x) + self.table(torch.tensor([0, 1, 1, 2, 256, 256, 257, 0]))
model = WithTable(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
"""


def script(before: str = "") -> str:
    """Trains for minutes; `before` comes first."""
    return edited(SCRIPT, {"BEFORE": before})


@dataclass(frozen=True)
class Asked:
    """A training to be run; `slow` is the part of worker 1 that is to be slow, or nothing."""

    name: str
    mode: str
    slow: str = ""
    servers: int = 1
    more: dict[str, Any] = field(default_factory=dict)
    has_table: bool = False
    workers: int = WORKERS


class Training:
    """One that runs."""

    def __init__(self, folder: Path, plan: Asked, text: str = "", *options: str) -> None:
        self.asked, self._folder = plan, folder
        policy = {"startTimeoutSeconds": 300}
        whole = manifest(["python", "train.py"], plan.mode, plan.workers, plan.servers, runPolicy=policy, **plan.more)
        whole["metadata"]["name"] = plan.name
        folder.mkdir()
        slow = ["--slow", f"worker-{SLOW}={plan.slow}:{LATE * 1000:g}ms"] if plan.slow else []
        file = write(folder, text or script(TABLE * plan.has_table + TOGETHER), whole)
        with (folder / "output.txt").open("w") as output:
            self.process = subprocess.Popen(
                command(file, folder / "run", *slow, *options),
                cwd=folder,
                env=environment(),
                stdout=output,
                stderr=output,
            )

    @property
    def metrics(self) -> dict[str, str]:
        """Return each process's metrics address by name, or nothing before they start."""
        self._runs()
        file = self._folder / "run/endpoints.json"
        return json.loads(file.read_text())["metrics"] if file.exists() else {}

    @property
    def ready(self) -> bool:
        """Return True once all workers wait for the common start."""
        self._runs()
        return len(list(self._folder.glob("ready-*"))) == self.asked.workers

    def go(self) -> None:
        """Let it begin."""
        (self._folder / "go").touch()

    def _runs(self) -> None:
        assert self.process.poll() is None, (self._folder / "output.txt").read_text()


def end(trainings: Sequence[Training]) -> None:
    """As with Ctrl-C in each, and wait until nothing of them runs any more."""
    for training in trainings:
        training.process.send_signal(signal.SIGINT)
    for training in trainings:
        training.process.wait(timeout=60)
