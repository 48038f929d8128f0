"""`paceline run` forks its processes from a template only where that behaves like starting a new interpreter."""

import json
import sys
from pathlib import Path

import pytest

from paceline.launcher.forking.program import forkable
from paceline.launcher.forking.templates import SWITCH, is_enabled
from paceline.launcher.preflight import search_path
from paceline_core.errors import SpecError
from tests.support.runs import Run

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="machine: forks only on Linux")
DDP = """
import atexit, json, os, random, sys
import numpy.random
import torch

seen = {
    "argv": sys.argv, "path": sys.path, "main": [__name__, __file__, os.getcwd()], "umask": os.umask(0o22),
    "session": os.getsid(0) == os.getpid(), "parent": os.environ["PACELINE_SUPERVISOR"] == str(os.getppid()),
    "threads": torch.get_num_threads(), "variables": sorted(set(os.environ)), "paceline": "paceline" in sys.modules,
    "stream": [sys.stdout.encoding, sys.stdout.seekable(), sys.stdin.read()],
    "marked": b"PACELINE_TRAINING_ID=" in open("/proc/self/environ", "rb").read(),
}
own = {"forked": "paceline_core.launch" in sys.modules, "random": [random.random(), numpy.random.rand(), torch.rand(1).item()]}
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for batch in torch.utils.data.DataLoader(torch.rand(8, 2), batch_size=2, num_workers=1):
    model(batch).sum().backward()
    optimizer.step()
torch.distributed.destroy_process_group()
atexit.register(print, json.dumps([seen, own]))
"""


@pytest.mark.parametrize(
    ("command", "source", "forks"),
    [
        ("python train.py", '"""Train."""\nimport os\nimport numpy\nfrom torch import nn', True),
        ("python -m train", "import torch", True),
        ("python train.py", "import os\nos.environ['TORCH_LOGS'] = 'all'\nimport torch", False),
        ("python train.py", "import settings\nimport torch", False),
        ("python train.py", "import torch\n(", False),
        ("python -O train.py", "import torch", False),
        ("sh train.py", "import torch", False),
        ("python missing.py", "import torch", False),
    ],
)
def test_which_commands_are_forked(tmp_path: Path, command: str, source: str, forks: bool) -> None:
    (tmp_path / "train.py").write_text(source)
    assert bool(forkable(command.split(), {"PATH": search_path()}, tmp_path)) is forks


def test_a_sitecustomize_needs_a_new_interpreter(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import torch")
    (tmp_path / "sitecustomize.py").touch()
    assert forkable(["python", "train.py"], {"PATH": search_path(), "PYTHONPATH": str(tmp_path)}, tmp_path) is None


def test_an_unknown_value_of_the_switch_is_refused() -> None:
    with pytest.raises(SpecError, match=SWITCH):
        is_enabled({SWITCH: "no"})


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.real_start
def test_a_forked_ddp_script_sees_what_a_new_interpreter_does(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    printed = []
    for value in ("1", "0"):
        monkeypatch.setenv(SWITCH, value)
        outcome = run(DDP, strategy="AllReduce")
        assert outcome.code == 0, outcome.output
        logs = [(outcome.folder / f"logs/worker-{worker}.log").read_text() for worker in range(2)]
        printed += [json.loads(line) for log in logs for line in log.splitlines() if line.startswith("[{")]
    seen, own = zip(*printed, strict=True)
    assert seen[:2] == seen[2:]
    assert [each["forked"] for each in own] == [True, True, False, False]
    assert len({number for each in own for number in each["random"]}) == 12
