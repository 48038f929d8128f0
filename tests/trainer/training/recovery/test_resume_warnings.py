"""Warnings about loops that repeat their per-epoch code, and about learning rates that differ after a resume."""

from types import SimpleNamespace

import pytest
from torch.optim.lr_scheduler import ExponentialLR

from paceline.training.recovery.learning_rates import warn_if_overridden
from paceline.training.recovery.resume import EPOCHS_REPEAT
from tests.support.trainer.resume_data_position import Counter, Script, shuffled
from tests.support.trainer.sampling import no_counting_for_others  # noqa: F401 - a fixture


@pytest.mark.parametrize(
    ("loop", "epochs", "warnings"), [("range", 1, 1), ("epochs", 2, 0), ("counts steps", 1, 0), ("counts steps", 2, 1)]
)
def test_loop_that_repeats_epochs_warns_once(
    loop: str, epochs: int, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    script = Script(0, {}, b"", ())
    batches = script.shard(shuffled())
    if loop == "counts steps":
        script.own.completed_steps()
    for _ in batches.epochs(epochs) if loop == "epochs" else range(epochs):
        for (x,) in batches:
            script.step(x)
    assert caplog.text.count(EPOCHS_REPEAT) == warnings


@pytest.mark.parametrize(
    ("schedule", "warning"),
    [
        ("registered", ""),
        ("of its own class", ""),
        ("before each step", "step 1 after the resume uses the learning rate 1, but the checkpoint has 0.333333"),
        ("after each step", "step 2 after the resume uses the learning rate 1, but the checkpoint has 0.333333"),
    ],
)
def test_changed_learning_rate_after_resume_is_reported(
    schedule: str, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    def train(script: Script) -> None:
        script.state(other=script.scheduler if schedule == "registered" else Counter())
        if schedule == "of its own class":
            methods = {name: getattr(script.scheduler, name) for name in ("step", "state_dict", "load_state_dict")}
            script.state(scheduler=SimpleNamespace(**methods))
        (group,) = script.optimizer.param_groups
        batches = script.shard(shuffled(60))
        for count, (x,) in enumerate(batches, start=1):
            if schedule == "before each step":
                group["lr"] = 1 / count
            script.step(x)
            if schedule == "after each step":
                group["lr"] = 1 / count
            if schedule in ("registered", "of its own class"):
                script.scheduler.step()

    whole = Script(0, {}, b"", (3,))
    train(whole)
    train(Script(0, {}, whole.states[3], ()))
    assert caplog.text.count("learning rate") == bool(warning)
    assert warning in caplog.text


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
@pytest.mark.parametrize("overwrites", [False, True])
def test_scheduler_that_steps_first_warns_only_if_overwritten(
    overwrites: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def train(script: Script) -> None:
        scheduler = ExponentialLR(script.optimizer, 0.5)
        script.state(scheduler=scheduler)
        for count, (x,) in enumerate(script.shard(shuffled(60)), start=1):
            scheduler.step()
            if overwrites:
                script.optimizer.param_groups[0]["lr"] = 1 / count
            script.step(x)

    whole = Script(0, {}, b"", (3,))
    train(whole)
    train(Script(0, {}, whole.states[3], ()))
    assert caplog.text.count("learning rate") == overwrites


def test_learning_rate_overridden_by_checkpoint_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    warn_if_overridden([{"lr": 0.1, "initial_lr": 0.1}], [{"lr": 0.05, "initial_lr": 0.1}])
    assert not caplog.text
    warn_if_overridden([{"lr": 0.2}], [{"lr": 0.1}])
    assert "sets the learning rate 0.2, but the checkpoint's 0.1 is used" in caplog.text
