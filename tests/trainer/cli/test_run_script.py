"""`paceline run` with a script instead of a manifest."""

import subprocess
from pathlib import Path

import pytest

from tests.support.runs import command, environment

SCRIPT = """
import sys, torch, paceline
model = torch.nn.Linear(1, 1)
paceline.distribute(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.1))
model(torch.ones(1)).backward()
optimizer.step()
print(f"{paceline.rank()} of {paceline.world_size()}: {sys.argv[1:]}")
"""


@pytest.mark.slow
def test_script_trains_without_a_manifest(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    words = command(Path("train.py"), tmp_path / "run", "--workers", "3", "--", "--workers", "$(RANK)")
    done = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=230)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 of 3: ['--workers', '$(RANK)']" in (tmp_path / "run/logs/worker-2.log").read_text()
