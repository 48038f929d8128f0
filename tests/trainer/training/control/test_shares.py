"""A run with parameter servers fails if a replacement did not do its share."""

from dataclasses import replace

import pytest

from paceline.training.control.shares import Share, check_shares
from paceline_core.errors import UsageError
from paceline_core.knobs import Knobs, LocalRounds
from tests.support.runs import Run
from tests.support.script_edits import edited

ROUNDS = LocalRounds(
    steps=5, learning_rate=1.0, momentum=0.0, nesterov=False, by_samples=False, grace=None, updates=None
)
SYNCHRONOUS = Knobs()
ASYNCHRONOUS = Knobs(quorum=1)
LOCAL = Knobs(local=ROUNDS)


def original(steps: int, total: int | None = None) -> Share:
    return Share(steps, total, was_replaced=False)


def replaced(steps: int, total: int | None = None) -> Share:
    return Share(steps, total, was_replaced=True)


@pytest.mark.parametrize(
    ("knobs", "shares"),
    [
        (SYNCHRONOUS, [replaced(16), original(30)]),
        (SYNCHRONOUS, [replaced(16), replaced(30)]),
        (ASYNCHRONOUS, [replaced(16, 30), original(30, 30)]),
        (LOCAL, [replaced(16, 30), original(30, 30)]),
    ],
)
def test_replacement_that_ends_early_fails(knobs: Knobs, shares: list[Share]) -> None:
    with pytest.raises(UsageError, match=r"worker-0 did not do its share.* 16 of 30 steps"):
        check_shares(dict(enumerate(shares)), knobs)


@pytest.mark.parametrize(
    ("knobs", "shares", "warns"),
    [
        pytest.param(SYNCHRONOUS, [replaced(30), original(30)], False, id="complete"),
        pytest.param(SYNCHRONOUS, [replaced(16, 30), original(16, 30)], False, id="all stop early"),
        pytest.param(ASYNCHRONOUS, [replaced(19, 30), original(20, 30)], False, id="all stop at about the same step"),
        pytest.param(SYNCHRONOUS, [replaced(16, 16), original(30, 30)], False, id="declared shares"),
        pytest.param(SYNCHRONOUS, [original(3), original(4)], False, id="one batch fewer"),
        pytest.param(SYNCHRONOUS, [original(16, 30), original(30, 30)], True, id="one stops early"),
        pytest.param(SYNCHRONOUS, [replaced(16), original(16), original(30)], True, id="two stop early"),
        pytest.param(ASYNCHRONOUS, [replaced(16), original(30)], True, id="uneven streams"),
        pytest.param(Knobs(minimum=1), [replaced(16, 30), original(30, 30)], True, id="minReplicas"),
        pytest.param(Knobs(quorum=1, repeats=True), [original(30), original(50)], False, id="repeated steps"),
        pytest.param(
            Knobs(local=replace(ROUNDS, updates=6)), [replaced(16, 30), original(30, 30)], False, id="updates"
        ),
    ],
)
def test_acceptable_step_counts_pass_or_warn(
    knobs: Knobs, shares: list[Share], warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    check_shares(dict(enumerate(shares)), knobs)
    assert ("worker-0 ended after 16 steps" in caplog.text) if warns else not caplog.messages


SCRIPT = """
import os, signal, torch, paceline
is_replacement = paceline.rank() == 0 and os.path.exists("killed")
model = torch.nn.Linear(1, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01), total_steps=TOTAL)
rows = torch.arange(60.0)[:, None]
for x in paceline.shard(torch.utils.data.DataLoader(rows)):
    if x.item() == 32 and not is_replacement:
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    if x.item() == 40 and QUITS:
        break
    optimizer.zero_grad()
    model(x / 60).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize("quits", [True, False], ids=["quits", "continues"])
@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous", "LocalSteps"])
@pytest.mark.sweep_except("Synchronous-quits")
def test_run_fails_only_if_replacement_quits(run: Run, strategy: str, quits: bool) -> None:
    script = edited(SCRIPT, {"TOTAL": "None" if strategy == "Synchronous" else "30", "QUITS": str(quits)})
    outcome = run(script, strategy=strategy, checkpoint={"everySteps": 5})
    assert outcome.code == int(quits), outcome.output
    if quits:
        assert "worker-0 did not do its share" in outcome.result["error"]["message"], outcome.output
        assert "20 of 30 steps" in outcome.result["error"]["message"], outcome.output
    else:
        assert "ended after" not in outcome.output
