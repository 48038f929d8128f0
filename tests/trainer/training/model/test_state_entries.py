"""Final weights, exports and resumed runs have the entries of the model's own state_dict()."""

import copy
import subprocess
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

from paceline.cli import checkpoint_command
from paceline.training.checkpoint import weights
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.model import merged_weights, state_values
from paceline.training.model.description import describe
from paceline.training.model.state_entries import ExtraState
from paceline.training.worker.final_weights import ModelOnServers
from tests.support.runs import command, environment, manifest, write

SCRIPT = """
import copy, os, torch, paceline
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

class Counted(nn.Linear):
    calls = 0
    def forward(self, x):
        self.calls += 1
        return super().forward(x) / self.calls
    def get_extra_state(self):
        return torch.tensor(self.calls)
    def set_extra_state(self, state):
        self.calls = int(state)

torch.manual_seed(0)
wrapped = checkpoint_wrapper(nn.Linear(4, 4), checkpoint_fn=nn.Linear.forward)  # The default imports the compiler.
model = nn.Sequential(wrapped, Counted(4, 4), nn.Linear(4, 4))
model[2].weight = model[1].weight
model.register_buffer("cache", torch.ones(3), persistent=False)
model.register_buffer("queue", torch.zeros(5000, 4))
head = nn.Linear(4, 1)
head.frozen = nn.ParameterList(torch.zeros(6400) for _ in range(3)).requires_grad_(False)
_, first = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
_, second = paceline.distribute(head, torch.optim.SGD([head.weight, head.bias], lr=0.1))
average = copy.deepcopy(model.state_dict())
paceline.state(average=average)
for step, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.randn(64, 4), 4)), 7):
    first.zero_grad()
    second.zero_grad()
    head(model(x + model.queue.sum(0))).pow(2).mean().backward()
    if step != 2:
        model.queue[step] = x[0]
    first.step()
    second.step()
    if step in (2, 3, 6):  # Before the checkpoint, right after its step, and at the end.
        head.frozen[step // 3].data[-1] = 1
    for name in ("1.weight", "2.weight"):
        average[name].lerp_(model[1].weight.detach(), 0.1)
    if paceline.rank() == 0:
        torch.save([model.state_dict(), head.state_dict(), average], f"{os.environ['PACELINE_OUTPUT']}/{step + 1}.pt")
"""


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["Synchronous", "AllReduce"])
def test_final_weights_export_and_resume_equal_the_state_dict(tmp_path, mode):
    file = write(tmp_path, SCRIPT, manifest(["python", "train.py"], mode, checkpoint={"everySteps": 8}))
    calm = tmp_path / "calm"
    for folder, options in ((calm, []), (tmp_path / "resumed", ["--resume", str(calm)])):
        subprocess.run(command(file, folder, *options), cwd=tmp_path, env=environment(), check=True)
        expected = torch.load(calm / "7.pt")
        assert_equal(torch.load(folder / "7.pt"), expected)
        assert_equal([load_file(folder / f"weights{end}.safetensors") for end in ("", "-1")], expected[:2])
    checkpoint_command.export(Folder(calm), tmp_path / "out.safetensors")
    exported = [load_file(tmp_path / f"out{end}.safetensors") for end in ("", ".model-1")]
    assert_equal(exported, torch.load(calm / "4.pt")[:2])


@pytest.mark.parametrize(
    ("state_dict", "missing"),
    [
        (lambda model: {"renamed": model.weight.detach()}, []),
        (lambda model: {"kernel": model.weight.T, "bias": model.bias}, ["kernel"]),
    ],
    ids=["renamed and left out", "computed"],
)
def test_overridden_state_dict_decides_the_entries(tmp_path, state_dict, missing):
    model = type("Model", (torch.nn.Linear,), {"state_dict": state_dict})(3, 2)
    trained = [*model.parameters(), torch.ones(1, requires_grad=True)]
    weights.save({f"{index}:0": each for index, each in enumerate(trained)}, tmp_path / "part")
    groups = [merged_weights.ServerFiles(describe(model, torch.optim.SGD(trained)), [tmp_path / "part"], [])]
    assert merged_weights.write_model(groups, tmp_path / "export").missing == missing
    assert ("weight" in load_file(tmp_path / "export")) == bool(missing)
    launch = SimpleNamespace(output=tmp_path, spec=SimpleNamespace(knobs=SimpleNamespace(waits_for_all=True)))
    ModelOnServers(launch, 0, model).save_rest()
    merged_weights.write_model(groups, tmp_path / "final", *tmp_path.glob("weights-worker-*"))
    assert_equal(load_file(tmp_path / "final"), model.state_dict() | {"optimizer.2": trained[2]})


def test_unsavable_extra_state_is_left_out_with_a_warning(caplog):
    methods = {"get_extra_state": lambda _: object(), "set_extra_state": lambda *_: None}
    assert ExtraState(type("Model", (torch.nn.Module,), methods)()).state_dict() == {}
    assert "checkpoints lack the model's _extra_state" in caplog.text


def test_only_tied_tensors_come_back_tied():
    weight = torch.arange(4.0).view(2, 2)
    state = copy.deepcopy([weight, weight.detach(), weight.clone(), weight.T])
    restored = state_values.decode(state_values.encode(state))
    assert_equal(restored, state)
    restored[0] += 1
    assert_equal(restored[:3], [weight + 1, weight + 1, weight])
