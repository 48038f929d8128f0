"""torch's compiler is imported only on first use, and then behaves as if it had been imported normally."""

import subprocess
import sys
from pathlib import Path

import pytest

from paceline.launch import startup
from tests.support.script_edits import edited

pytestmark = pytest.mark.slow

STARTUP = Path(startup.__file__).parent
BEGINS = """
import sys, threading, torch, paceline_deferred_compiler
paceline_deferred_compiler.defer()
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.Adam(model.parameters())

def step(x=torch.ones(3, 2)):
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()

step()
assert "torch._dynamo.eval_frame" not in sys.modules
"""
USES = {
    "nothing": "",
    "a function": "assert torch.compile(torch.sin, backend='eager', fullgraph=True)(torch.zeros(2)).tolist() == [0, 0]",
    "a step": "torch.compile(step, backend='eager')()",
    "a mark of the script's own": """
@torch.compiler.disable
def shown():
    assert not torch.compiler.is_compiling()
torch.compile(lambda: shown(), backend='eager')()
""",
    "a part of it": """
import torch._dynamo.config as config
assert config is torch._dynamo.config is sys.modules["torch._dynamo.config"]
assert config.__spec__.origin.endswith("config.py")
""",
    "what an import gives": "from torch._dynamo import optimize; from torch._dynamo.eval_frame import innermost_fn",
    "DistributedDataParallel": """
import torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
torch.nn.parallel.DistributedDataParallel(model)(torch.ones(3, 2))
""",
    "several threads at once": """
errors = []
def first(use):
    try:
        for _ in range(100):
            use()
    except BaseException as error:
        errors.append(error)
uses = [step, lambda: torch._dynamo.config.verbose, lambda: torch._dynamo.list_backends()]
threads = [threading.Thread(target=first, args=(use,)) for use in uses]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
assert not errors, errors
""",
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.real_start
def test_deferred_compiler_import_is_transparent(use: str) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", BEGINS + USES[use] + "\nstep()"],
        env={"PYTHONPATH": str(STARTUP)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert ended.returncode == 0, ended.stderr


@pytest.mark.real_start
def test_torch_functions_are_marked_after_deferred_import() -> None:
    """Otherwise a compiled script would trace into functions that torch excludes."""
    shows = "\ntorch._dynamo.config\nprint(type(torch._dynamo), optimizer.add_param_group.__wrapped__.__dict__.keys())"
    marks = []
    for begins in (BEGINS, edited(BEGINS, {"paceline_deferred_compiler.defer()": "", "\nassert": "\n# "})):
        ended = subprocess.run(
            [sys.executable, "-c", begins + shows],
            env={"PYTHONPATH": str(STARTUP)},
            capture_output=True,
            text=True,
            timeout=120,
            check=True,
        )
        marks.append(ended.stdout)
    assert marks[0] == marks[1]
