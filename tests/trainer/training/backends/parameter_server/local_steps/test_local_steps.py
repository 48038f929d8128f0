"""LocalSteps in real runs: exactness, quorums, lost workers, replay and the update limit."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline.base._torch.optimizer_hooks import on_step
from paceline_core.lifecycle.timeouts import Timeouts
from tests.support.runs import Outcome, Reference, Run, manifest
from tests.support.script_edits import edited
from tests.support.trainer.local_steps import local, shared, weights
from tests.support.trainer.preemption import resume_from_hint, terminated_run
from tests.support.trainer.restarts import ended, started

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
TRAINED = """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = [(torch.randn(8, 6), torch.randn(8, 1)) for _ in range(STEPS)]
model = nn.Sequential(nn.Linear(6, 2000), nn.BatchNorm1d(2000), nn.ReLU(), nn.Linear(2000, 1))
model.register_buffer("mask", torch.full((4, 4), float("-inf")).triu(1))
"""
ALONE = """
import copy
from safetensors.torch import save_file
local, merged = copy.deepcopy(model), copy.deepcopy(model)
names = [name for name, tensor in merged.state_dict().items() if tensor.is_floating_point() and name != "mask"]
held = {name: tensor.detach().clone() for name, tensor in merged.state_dict().items()}
followed = [name for name in names if "running" in name]
inner = torch.optim.AdamW(local.parameters(), lr=0.01)
outer = torch.optim.SGD(
    [{"params": [held[n] for n in names if n not in followed]},
     {"params": [held[n] for n in followed], "lr": 1.0, "momentum": 0.0, "nesterov": False}],
    lr=0.7, momentum=0.9, nesterov=True)
sent, now = None, local.state_dict()
for step, (x, y) in enumerate(data, start=1):
    inner.zero_grad()
    nn.functional.mse_loss(local(x), y).backward()
    inner.step()
    if sent is not None and (step % 5 == OVERLAP or step == len(data)):
        for name in names:
            if name not in followed:
                now[name].copy_(held[name] + (now[name] - sent[name]))
        sent = None
    if step % 5 == 0 or step == len(data):
        for name in names:
            held[name].grad = held[name] - now[name]
        if OVERLAP and step < len(data):
            sent = {name: now[name].clone() for name in names}
        outer.step()
        for name in names if sent is None else ():
            now[name].copy_(held[name])
save_file({name: held[name].clone() for name in names}, "alone.safetensors")
"""
PART = """
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
model, optimizer = paceline.distribute(model, optimizer)
for x, y in data:
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(x), y)
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
"""
# No fixed step is sure to be within a round, because a worker that falls behind the quorum ends its round early.
KILL_MID_ROUND = """
import json, os, pathlib, signal, time, urllib.request, paceline
unmerged = 0

def kept_step():
    endpoints = json.loads(pathlib.Path(os.environ["PACELINE_OUTPUT"], "endpoints.json").read_text())
    with urllib.request.urlopen(endpoints["status"]) as response:
        return json.load(response)["workers"][0]["kept_step"]

def kill_mid_round():
    global unmerged
    (exchange,) = paceline._training().backend.exchanges
    unmerged = unmerged + 1 if exchange.is_between else 0
    if paceline.rank() == 0 and seen >= 35 and unmerged and not os.path.exists("unmerged"):
        while kept_step() != exchange.number:  # The last exchange's snapshot is sent in the background.
            time.sleep(0.02)
        pathlib.Path("unmerged").write_text(str(unmerged))
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize("overlap", [0, 2])
def test_single_worker_matches_reference_diloco_loop(run: Run, tmp_path: Path, overlap: int) -> None:
    script = edited(TRAINED, {"STEPS": "23"}) + edited(ALONE, {"OVERLAP": str(overlap)}) + PART
    outer = {"learningRate": 0.7, "momentum": 0.9}
    outcome = run(script, workers=1, parameterServer=local(steps=5, outer=outer, overlapSteps=overlap))
    found, expected = weights(outcome), load_file(tmp_path / "alone.safetensors")
    assert outcome.result["version"] == 5
    for name, tensor in expected.items():
        assert torch.equal(found[name], tensor), name


# The numbers of the layer `exact` are small multiples of powers of two, so that no operation on them rounds.
TWO_LAYERS = """
import torch, paceline
torch.manual_seed(1)
model = torch.nn.ModuleDict({"exact": torch.nn.Linear(3000, 4), "rounded": torch.nn.Linear(3000, 4)})
groups = []
for layer, divisor, rate in ((model.exact, 4, 0.125), (model.rounded, 3, 0.01)):
    for parameter in layer.parameters():
        parameter.data.copy_(torch.randint(-8, 9, parameter.shape) / divisor)
    groups.append({"params": layer.parameters(), "lr": rate})
model, optimizer = paceline.distribute(model, torch.optim.SGD(groups))
torch.manual_seed(100 + paceline.rank())
for _ in range(40):
    optimizer.zero_grad()
    x = torch.randint(-4, 5, (4, 3000)).float()
    (model.exact(x) + model.rounded(x)).sum().backward()
    optimizer.step()
"""


def test_one_local_sgd_step_matches_synchronous(run: Run) -> None:
    """The match is exact without rounding, and otherwise within the parameters' rounding error."""
    plain = local(steps=1, outer={"learningRate": 1, "momentum": 0})
    merged, expected = run(TWO_LAYERS, parameterServer=plain), run(TWO_LAYERS)
    found = weights(merged)
    assert found.keys() == weights(expected).keys()
    assert merged.result["version"] == expected.result["version"] == 40
    for name, tensor in weights(expected).items():
        torch.testing.assert_close(found[name], tensor, rtol=0, atol=0 if name.startswith("exact") else 1e-5)


@pytest.mark.parametrize("overlap", [0, 4])
def test_slow_worker_contributes_without_delaying_quorum(run: Run, overlap: int) -> None:
    settings = {
        "workers": 3,
        "parameterServer": local(steps=10, quorum=2, outer={"momentum": 0.5}, overlapSteps=overlap),
    }
    first = run(shared(2400), "--slow", "worker-2=200ms", **settings)
    assert first.code == 0, first.output
    fast, slow = first.result["workers"][0], first.result["workers"][2]
    assert fast["step"] == slow["step"] == 80
    assert fast["phases"]["wait"] < 0.3 * fast["step_seconds"], "it would be nine tenths if they waited for it"
    assert slow["verdicts"] == ["slow"]
    assert not fast["verdicts"]
    assert slow["applied"] >= 8
    assert slow["rejected"] == 0
    again = run(shared(2400), "--replay", str(first.folder), **settings)
    assert again.code == 0, again.output
    assert again.result["weights_sha256"] == first.result["weights_sha256"]


EVALUATES = """
test = torch.utils.data.DataLoader(data, batch_size=100)
print("measured", sum(len(x) for x, y in paceline.shard(test)), flush=True)
"""


def test_update_limit_stops_training_but_not_evaluation(run: Run) -> None:
    outcome = run(shared(3000, epochs=100) + EVALUATES, parameterServer=local(steps=10, updates=3))
    assert outcome.code == 0, outcome.output
    assert outcome.result["version"] == 3
    assert outcome.output.count("made 30 steps, finished True") == 2
    assert outcome.output.count("measured 1500") == 2


def test_killed_worker_loses_only_unmerged_steps(tmp_path: Path) -> None:
    """With checkpoints, the replacement resumes after the last exchange."""
    document = manifest(
        ["python", "train.py"], workers=3, parameterServer=local(steps=10, quorum=2), checkpoint={"everySteps": 1000}
    )
    script = edited(shared(3600, 1), {"file=file)\n": "file=file)\n        kill_mid_round()\n"})
    outcome = ended(started(tmp_path, document, KILL_MID_ROUND + script), tmp_path)
    assert outcome.code == 0, outcome.output
    assert [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]] == [("worker-0", True)]
    assert outcome.result["version"] >= 12
    assert outcome.result["workers"][1]["loss"] < 3.0
    batches = (tmp_path / "seen-0").read_text().splitlines()
    assert len(set(batches)) == 120, "every batch was trained with"
    unmerged = int((tmp_path / "unmerged").read_text())
    assert 0 < unmerged < 10
    assert len(batches) == 120 + unmerged, "exactly the unmerged steps were repeated"


def test_kill_option_records_restart_and_absence(run: Run) -> None:
    settings = {"workers": 3, "parameterServer": local(steps=5, quorum=2, updates=25)}
    script = edited(shared(3000, epochs=100), {"sleep(0.02)": "sleep(0.04)"})  # The training outlasts the absence.
    outcome = run(script, "--kill", "worker-1@1s+2s", **settings)
    assert outcome.code == 0, outcome.output
    assert outcome.result["version"] == 25
    (restart,) = outcome.result["restarts"]
    assert (restart["replica"], restart["alone"], restart["message"]) == ("worker-1", True, "was killed by --kill")
    assert outcome.result["workers"][0]["loss"] < 3.0
    lost = outcome.result["goodput"]["lost"]
    assert lost["absent"] > 0.5, "one of three was away for 2 s at least"


def test_killed_worker_does_not_block_full_quorum(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server sees that the process has ended. The grace period and the replacement's delay outlast the test."""
    for name, value in Timeouts(worker_grace=3600, short_worker_grace=3600).to_environment().items():
        monkeypatch.setenv(name, value)
    settings = {"workers": 3, "parameterServer": local(steps=10, updates=15)}
    outcome = run(shared(3000, epochs=100), "--kill", "worker-1@1s+3600s", **settings)
    assert outcome.code == 0, outcome.output
    assert outcome.result["version"] == 15
    first, killed, third = (worker["step"] for worker in outcome.result["workers"])
    assert killed < min(first, third)


def test_interrupt_saves_steps_of_unfinished_round(tmp_path: Path) -> None:
    saves = {"everySteps": 1000}
    document = manifest(["python", "train.py"], workers=2, parameterServer=local(steps=1000), checkpoint=saves)
    outcome = terminated_run(tmp_path, document, "runner", step=30, script=shared(2400))
    assert outcome.code == 130, outcome.output
    assert outcome.result["result"] == "Interrupted"
    assert "saving a checkpoint after the next update, then stopping; press Ctrl-C again" in outcome.output
    resumed = resume_from_hint(tmp_path, outcome)
    assert resumed.code == 0, resumed.output
    assert "from step 1 of" in resumed.output
    for worker in range(2):
        batches = (tmp_path / f"seen-{worker}").read_text().splitlines()
        assert len(batches) == len(set(batches)) == 120, "each batch was trained with once"


@pytest.mark.parametrize("encoding", ["BFloat16", "Int8", "Int4"])
def test_encoded_training_drops_a_nonfinite_round_and_converges(run: Run, encoding: str) -> None:
    """Error feedback sends the rounding errors later, so the weights still reach the target."""
    spoiled = "(loss * (float('nan') if seen == 15 and paceline.rank() == 1 else 1)).backward()"
    script = edited(shared(1200, epochs=4), {"loss.backward()": spoiled})
    outcome = run(script, parameterServer=local(steps=10, encoding=encoding, outer={"momentum": 0.5}))
    assert outcome.code == 0, outcome.output
    assert [worker["rejected_by_reason"] for worker in outcome.result["workers"]] == [{}, {"nonfinite": 1}]
    assert outcome.result["version"] == 24
    assert outcome.result["workers"][1]["loss"] < 10
    warning = "this worker's parameters were not finite, so it continues from those of the other workers"
    assert outcome.output.count(warning) == 1
    assert all(tensor.isfinite().all() for tensor in weights(outcome).values())
    torch.manual_seed(3)
    target = torch.randn(8, 1)
    assert torch.allclose(weights(outcome)["weight"], target.T, atol=0.05)


SETS = """
import copy, torch, paceline
torch.manual_seed(paceline.rank())
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model, optimizer = paceline.distribute(model, optimizer)
model[0].requires_grad_(False)
for parameter in model.parameters():
    parameter.data.fill_(2.0)  # as what is loaded from a file
for step in range(10):
    optimizer.zero_grad()
    model(torch.ones(3, 4)).sum().backward()
    optimizer.step()
best = copy.deepcopy(model.state_dict())
LAST
"""


def only_sets(reference: Reference, steps: int) -> Outcome:
    """Return a run of SETS that does nothing after its last step."""
    return reference(manifest(["python", "train.py"], parameterServer=local(steps=steps)), edited(SETS, {"LAST": ""}))


@pytest.mark.parametrize("steps", [5, 7])
def test_weights_set_by_script_are_kept_exactly(run: Run, reference: Reference, steps: int) -> None:
    outcome = only_sets(reference, steps)
    found = weights(outcome)
    assert torch.equal(found["0.weight"], torch.full((8, 4), 2.0)), "it is frozen, and stays what it was set to"
    assert outcome.result["version"] == 3
    assert float(found["1.bias"].max()) < 2.0
    ended = run(
        edited(SETS, {"LAST": "model.load_state_dict({k: 0 * v for k, v in best.items()})"}),
        parameterServer=local(steps=steps),
    )
    assert not any(bool(tensor.any()) for tensor in weights(ended).values()), "best weights that are loaded at the end"


def test_second_optimizer_is_refused(run: Run) -> None:
    two = edited(SETS, {"LAST": "paceline.distribute(model, torch.optim.SGD(model[0].parameters(), lr=0.1))"})
    outcome = run(two, workers=1, parameterServer=local())
    assert outcome.code == 1
    assert "LocalSteps supports only one optimizer" in outcome.result["error"]["message"]


def test_step_hooks_still_run_after_failed_step() -> None:
    weight, calls = torch.nn.Parameter(torch.ones(2)), list[str]()
    optimizer = torch.optim.SGD([weight], lr=0.1)
    on_step(optimizer, lambda *_: calls.append("begins"), lambda *_: calls.append("ends"))
    with pytest.raises(MemoryError):
        optimizer.step(lambda: (_ for _ in ()).throw(MemoryError()))
    optimizer.step()
    assert calls == ["begins", "begins", "ends"]


def test_temporary_weight_swap_keeps_last_steps(run: Run, reference: Reference) -> None:
    swaps = """
kept = copy.deepcopy(model.state_dict())
model.load_state_dict({k: 0 * v for k, v in kept.items()})
model.load_state_dict(kept)
"""
    outcomes = only_sets(reference, 7), run(edited(SETS, {"LAST": swaps}), parameterServer=local(steps=7))
    first, second = map(weights, outcomes)
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert outcomes[0].result["version"] == outcomes[1].result["version"]
