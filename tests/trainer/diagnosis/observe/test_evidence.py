"""The general evidence reaches the summary, the report and the JSON, under `observe` and both launchers."""

import json
import subprocess
import sys

import pytest
import torch.distributed as dist

from paceline.cli import main
from paceline.diagnosis.observe import ends
from paceline.diagnosis.observe.collective_notes import CollectiveNote
from paceline.diagnosis.observe.settings import Settings
from paceline_core.diagnosis.evidence import CollectiveCall
from tests.support.observed_jobs import TORCHRUN, result, script, start

pytestmark = pytest.mark.slow
SETUP = """
from datetime import timedelta
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
dist.init_process_group("gloo", timeout=timedelta(seconds=60))
rank = dist.get_rank()
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head, self.spare = nn.Linear(8, 16), nn.Linear(16, 4), nn.Linear(4, 4, bias=False)
    def forward(self, x, uses_spare=True):
        scores = self.head(self.body(x))
        return (self.spare(scores) if uses_spare else scores).softmax(1)
def fit(model, optimizer, steps, after_step=lambda step: None, **options):
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        x = torch.randn(5, 8, requires_grad=True)
        nn.functional.cross_entropy(model(x, **options), torch.randint(4, (5,))).backward()  # Backward.
        optimizer.step()
        after_step(step)
"""
# Each rank's gather has another size, for which gloo aborts one of them.
ABORTS = """
model = DDP(Net())
with model.no_sync():  # This pass is no collective.
    model(torch.ones(1, 8)).sum().backward()
values = torch.ones(3 + 200 * rank)
dist.all_gather([torch.empty_like(values) for _ in range(2)], values)  # Gather.
"""
# One layer is left out of the optimizer, another out of the loss, and from step 21 on, the script leaks files.
LEARNS_LITTLE = """
model = Net()
{wrap}
optimizer = torch.optim.Adam([each for name, each in model.named_parameters() if "body" not in name])
files = []
def leak(step):
    time.sleep(0.04)
    if step > 20:
        files.extend(open(os.devnull) for _ in range(5))
        dist.barrier()  # Barrier.
fit(model, optimizer, 60, leak, uses_spare=False)
dist.destroy_process_group()
"""
WRAPPERS = {
    "DDP": "model = DDP(model, find_unused_parameters=True)",
    "FSDP2": "from torch.distributed.fsdp import fully_shard\n"
    "fully_shard(model, mesh=dist.device_mesh.init_device_mesh('cpu', (2,)))",
}
LAUNCHERS = {
    "observe": None,
    "Command": ["--", *TORCHRUN, "--standalone", "train.py"],
    "Paceline": ["train.py", "--workers=2"],
}


def run(folder, text, launcher="observe"):
    """Return the summary's lines of evidence, and a function that returns the location of a comment."""
    script(folder, SETUP + text)
    if (arguments := LAUNCHERS[launcher]) is None:
        with start(folder, *TORCHRUN, "--standalone", "train.py") as process:
            output = process.communicate()[1]
    else:
        command = [sys.executable, "-m", "paceline.cli", "run", "--run-dir=run", *arguments]
        output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    assert "stopped measuring" not in output
    source = (folder / "train.py").read_text()
    lines = [line.removeprefix("measured: ") for line in output.splitlines() if line.startswith("measured: ")]
    assert 0 < len(lines) <= 10, output
    return lines, lambda comment: f"train.py:{source.partition(f'# {comment}.')[0].count(chr(10)) + 1}"


@pytest.mark.parametrize(
    ("launcher", "wrapper"),
    [("observe", "FSDP2"), ("Command", "DDP"), ("Paceline", "DDP")],
)
def test_evidence_shows_what_is_not_trained_and_what_has_grown(tmp_path, capsys, launcher, wrapper):
    lines, line_of = run(tmp_path, LEARNS_LITTLE.format(wrap=WRAPPERS[wrapper]), launcher)
    assert lines[:3] == [
        "body.weight and body.bias had not changed by step 32, with a gradient and in no optimizer that had stepped",
        "spare.weight had not changed by step 32, with no gradient and in an optimizer",
        "in step 32, a backward pass of worker-0 and worker-1 did not reach spare.weight",
    ]
    assert main(["describe", str(tmp_path / "run"), "-o", "json"]) == 0
    evidence = json.loads(capsys.readouterr().out)["evidence"]
    assert (evidence["losses"]["count"], evidence["losses"]["not_finite"]) == (120, 0)
    graph, periods = evidence["ranks"][1]["graphs"]["late"], evidence["ranks"][1]["periods"]
    assert [each["name"] for each in graph["operations"][:3]] == ["NllLoss", "LogSoftmax", "Softmax"]
    assert (graph["line"], graph["leaves"]) == (line_of("Backward"), [{"shape": "float32[5, 8]", "nbytes": 160}])
    barriers = [each for name in ("early", "late") for each in periods[name]["calls"] if each["call"] == "barrier"]
    assert [(each["line"], each["count"]) for each in barriers] == [(line_of("Barrier"), 0), (line_of("Barrier"), 1)]
    assert periods["last"]["files"] > periods["first"]["files"]
    assert main(["report", str(tmp_path / "run"), "-o", str(tmp_path / "page")]) == 0
    page = (tmp_path / "page").read_text()
    for title in ("Parameters", "Backward graph of worker-0 in step 32", "Early against late on worker-0", "Last coll"):
        assert f"<h2>{title}" in page


def test_last_collective_of_an_aborted_rank_has_its_size_and_line(tmp_path):
    lines, line_of = run(tmp_path, ABORTS)
    when = "(call 1, before the first step)"
    assert lines[:2] == [
        f"the last collective of worker-{rank} is all_gather of float32[{size}] at {line_of('Gather')} {when}"
        for rank, size in enumerate((3, 203))
    ]


def test_last_collectives_are_those_of_the_final_restart(tmp_path, monkeypatch):
    settings = Settings(str(tmp_path), "0" * 8, "job", 300, notes=str(tmp_path / "notes"))
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    for restart, rank in (("9", 0), ("9", 1), ("10", 0)):
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", restart)
        monkeypatch.setattr(dist, "get_rank", lambda rank=rank: rank)
        CollectiveNote(settings).set(("barrier", "", "", None), int(restart), 3)
    assert ends.of_command(settings, 1, 0).collectives == {0: CollectiveCall("barrier", "", "", 10, 3, is_last=True)}


def test_failure_shows_the_incomplete_pass_and_the_weights_that_are_not_finite(tmp_path):
    text = """
model = DDP(Net())
optimizer = torch.optim.SGD(model.parameters())
sys.modules["paceline.diagnosis.probe.step_sample"].StepSample.chooses = lambda _, step: step < 5
fit(model, optimizer, 5)
class Delegating(dist.ProcessGroup):  # torch must not take the observer of a method for an override.
    def allreduce(self, tensors, options):
        return super().allreduce(tensors, options)
group = Delegating(rank, 2)
cpu = torch.device("cpu")
group._register_backend(cpu, dist.ProcessGroup.BackendType.GLOO, dist.group.WORLD._get_backend(cpu))
group.allreduce([torch.ones(1)], dist.AllreduceOptions()).wait()
model.module.head.bias.data[0] = float("nan")
fit(model, optimizer, 2, uses_spare=False)
"""
    lines, _ = run(tmp_path, text)
    assert any(
        line.startswith("in step 6, a backward pass of worker-") and "not reach spare.weight" in line for line in lines
    )
    assert any("the weights of" in line and "held nan" in line for line in lines)
    assert "finished" not in [worker["state"] for worker in result(tmp_path)["workers"]]
