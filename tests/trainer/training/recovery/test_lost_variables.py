"""A replacement that lost the script's variables causes a warning that names `paceline.state`."""

import pytest

from tests.support.script_edits import edited
from tests.support.trainer.restarts import KEPT

pytestmark = pytest.mark.slow

START = (
    KEPT
    + """
import copy, glob, os, signal, time, torch, paceline
def die_once():
    if paceline.rank() == 0 and not os.path.exists("killed"):
        open("killed", "w").close()
        while not glob.glob("run-*/checkpoints/step-*/checkpoint.json"):
            time.sleep(0.1)
        wait_until_kept()
        os.kill(os.getpid(), signal.SIGKILL)
def update(x):
    optimizer.zero_grad()
    (-model(x).mean()).backward()
    optimizer.step()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
torch.nn.init.zeros_(model.bias)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=1.0))
batches = paceline.shard(torch.utils.data.DataLoader(torch.randn(40, 4), 4, shuffle=True))
"""
)
EPOCHS = """
best = {"loss": float("inf"), "patience": 0}
for epoch in paceline.epochs(batches, 12):
    for index, x in enumerate(batches):
        if (epoch, index) == (2, 3):
            die_once()
        update(x)
    best["patience"] += 1
    if 1.0 + epoch < best["loss"]:
        best.update(loss=1.0 + epoch, patience=0, weights=copy.deepcopy(model.state_dict()))
    if best["patience"] == 4:
        TURN
"""
STEPS = """
source = iter(batches)
for step in range(paceline.completed_steps(), 30):
    FETCH
    if step == 18:
        die_once()
    update(x)
print("updates", round(model.bias.item()))
"""
DIVERGED = "the workers took different paths after worker-0 was replaced"
# The checkpoint comes with a snapshot in epoch 2. A run that waited for the timeout would fail the test.
SPEC = {"checkpoint": {"everySteps": 11}, "gradients": {"timeoutSeconds": 600}, "runPolicy": {}}


def epochs(turn, end=""):
    return START + edited(EPOCHS, {"TURN": turn}) + end


@pytest.mark.parametrize(
    ("strategy", "turn", "end", "evidence"),
    [
        pytest.param("AllReduce", "break", "paceline.mean(1)", "waits in paceline.mean()", id="ring deadlock"),
        pytest.param("Synchronous", "break", "paceline.mean(1)", "waits in paceline.mean()", id="server deadlock"),
        pytest.param("AllReduce", "break", "", "worker-1 left before", id="ring early stop"),
        pytest.param("Synchronous", "break", "", "ended after step 25", id="server early stop"),
        pytest.param("AllReduce", "model.load_state_dict(best['weights'])", "", "differ", id="ring rollback"),
    ],
)
@pytest.mark.sweep_except("ring deadlock", "server early stop")
def test_diverging_control_flow_after_replacement_is_reported(run, strategy, turn, end, evidence):
    outcome = run(epochs(turn, end), strategy=strategy, **SPEC)
    warnings = [warning for warning in outcome.result["warnings"] if DIVERGED in warning]
    assert warnings, outcome.output
    assert evidence in warnings[0]
    assert "paceline.state()" in warnings[0]
    assert f"\nwarning: {warnings[0]}" in outcome.output


@pytest.mark.parametrize("strategy", ["AllReduce", "Synchronous"])
def test_forgotten_best_weights_are_reported(run, strategy):
    outcome = run(epochs("pass", "model.load_state_dict(best['weights'])"), strategy=strategy, **SPEC)
    assert outcome.code == 0, outcome.output
    warnings = " ".join(outcome.result["warnings"])
    assert "loaded different weights after their last step" in warnings
    assert "they are the best since that step only" in warnings


def test_loop_restarting_its_loader_makes_all_updates(run):
    fetch = "try: x = next(source)\n    except StopIteration: source = iter(batches); x = next(source)"
    outcome = run(START + edited(STEPS, {"FETCH": fetch}), strategy="AllReduce", **SPEC)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("updates 30") == 2
    assert "Exception ignored" not in outcome.output


def test_unresumable_loop_error_suggests_paceline_steps(run):
    fetch = "if (x := next(source, None)) is None: source = iter(batches); x = next(source)"
    outcome = run(START + edited(STEPS, {"FETCH": fetch}), strategy="AllReduce", **SPEC)
    assert outcome.code == 1, outcome.output
    assert "paceline.steps(batches, total)" in outcome.result["error"]["message"]


PREFETCHING = """
paceline.completed_steps()
for epoch in range(6):
    source = iter(batches)
    x = next(source)
    while x is not None:
        if round(model.bias.item()) == 18:
            die_once()
        update(x)
        x = next(source, None)
print("updates", round(model.bias.item()))
"""


def test_prefetching_epoch_loop_resumes(run):
    outcome = run(START + PREFETCHING, strategy="Synchronous", **SPEC)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("updates 30") == 2
