"""Each worker runs in a new interpreter, and all of them share one hash seed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from paceline.launch import startup
from tests.support.runs import manifest
from tests.support.script_edits import edited
from tests.support.trainer.restarts import ended, started

PRINT_HASH = "print(hash('label'))"
LEAVES_A_FILE_OPEN = """
import torch, paceline

model = torch.nn.Linear(4, 1)
paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
file = open(f"FOLDER/hash-{paceline.rank()}", "w")
print(hash("label"), file=file)
"""


def printed_hash(*launcher: str, **variables: str) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"} | variables
    command = [*launcher, sys.executable, "-S", "-c", PRINT_HASH]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
def test_workers_flush_open_files_and_share_a_hash_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    document = manifest(["python", "-u", "train.py"], "AllReduce")  # With an option, the tests do not fork workers.
    outcome = ended(started(tmp_path, document, edited(LEAVES_A_FILE_OPEN, {"FOLDER": str(tmp_path)})), tmp_path)
    assert outcome.code == 0, outcome.output
    expected = printed_hash(PYTHONHASHSEED=startup.HASH_SEED)
    assert [(tmp_path / f"hash-{rank}").read_text() for rank in range(2)] == [expected, expected]


@pytest.mark.real_start
@pytest.mark.parametrize(
    ("variables", "seed"), [({}, "0"), ({"PYTHONHASHSEED": ""}, "0"), ({"PYTHONHASHSEED": "7"}, "7")]
)
def test_pod_fixes_the_hash_seed_unless_the_user_sets_one(variables: dict[str, str], seed: str) -> None:
    entrypoint = [sys.executable, "-P", "-m", "paceline.entrypoint"]
    assert printed_hash(*entrypoint, PACELINE_ROLE="worker", **variables) == printed_hash(PYTHONHASHSEED=seed)
