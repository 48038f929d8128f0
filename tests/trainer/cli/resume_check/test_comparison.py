"""The comparison of recorded runs, the choice of the kill's step, and the manifest of the runs."""

from pathlib import Path

import pytest
import yaml

from paceline.cli.resume_check.command import checkpoint_step
from paceline.cli.resume_check.comparison import DifferingPart, StableResults, different_end, first_different_step
from paceline.cli.resume_check.trials import TrialRun, Trials
from paceline.launch.local.preflight import Request
from paceline.training.recovery.check_files import CheckPlan, KeptValue, StepRecord
from paceline_core.manifest import validation
from tests.support.runs import manifest


def record(worker, step, **changes):
    usual = {"epoch": 0, "inputs": step, "learning_rates": "0.1", "weights": str(step)}
    return StepRecord(worker=worker, step=step, **usual | changes)


def records(steps=10, since=0, **changes):
    """Return the records of two workers, in which worker 1 has `changes` from step `since` on."""
    return {
        step: {0: record(0, step), 1: record(1, step, **changes if step >= since else {})}
        for step in range(1, steps + 1)
    }


@pytest.mark.parametrize(
    ("changes", "cause", "text"),
    [
        (
            {"learning_rates": "1", "weights": ""},
            DifferingPart.LEARNING_RATE,
            "worker-1's learning rate is 1 instead of 0.1",
        ),
        ({"inputs": 0, "weights": ""}, DifferingPart.BATCH, "worker-1 trains on another batch"),
        ({"other_modules": (1,), "inputs": 0, "weights": ""}, DifferingPart.OTHER_MODULE, "not distributed"),
        ({"weights": ""}, DifferingPart.WEIGHTS, "the weights differ"),
    ],
)
def test_first_differing_step_is_named(changes, cause, text):
    difference = first_different_step(records(), records(since=7, **changes))
    assert difference.cause is cause
    assert "step 7," in difference.text
    assert text in difference.text


@pytest.mark.parametrize(
    ("kind", "again", "resumed", "cause"),
    [
        ("state", {"a": "1"}, {"a": "1"}, None),
        ("state", {"a": "1"}, {"a": "2"}, DifferingPart.STATE),
        ("state", {"a": "1"}, {}, DifferingPart.STATE),
        ("report", {"a": "1"}, {"a": "2"}, DifferingPart.REPORT),
        ("report", {"a": "1"}, {}, None),
        ("report", {"a": "2"}, {"a": "3"}, None),
        ("file", {"a": "1"}, {"a": "2"}, DifferingPart.FILE),
        ("file", {"a": "1"}, {}, DifferingPart.FILE),
        ("file", {"a": "1"}, {"a": "1", "b": "1"}, DifferingPart.FILE),
        ("file", {"b": "1"}, {"c": "1"}, None),
    ],
)
def test_results_are_compared_if_undisturbed_runs_agree(kind, again, resumed, cause):
    def kept(values):
        return [KeptValue(kind=kind, name=name, value=value) for name, value in values.items()]

    baseline = StableResults(kept({"a": "1"}), kept(again))
    difference = baseline.difference(kept(resumed))
    assert (difference and difference.cause) is cause
    assert bool(baseline.not_compared()) == (again != {"a": "1"})


def test_replayed_steps_and_dry_runs_are_not_differences():
    other = records(inputs=0)
    del other[5][1]
    assert first_different_step(records(), other) is None


@pytest.mark.parametrize(
    ("steps", "has_same_weights", "cause"),
    [
        (9, False, DifferingPart.STEPS),
        (11, False, DifferingPart.STEPS),
        (10, False, DifferingPart.FINAL_WEIGHTS),
        (10, True, None),
    ],
)
def test_step_counts_and_final_weights_are_compared(steps, has_same_weights, cause):
    difference = different_end(records(), records(steps), has_same_weights)
    assert (difference and difference.cause) is cause


@pytest.mark.parametrize(("second_epoch", "expected"), [(20, 51), (80, 80), (98, 51), (200, 51)])
def test_kill_step_follows_the_first_epoch_if_in_range(second_epoch, expected):
    assert checkpoint_step(TrialRun(records(100, second_epoch, epoch=1), {}, was_killed=False)) == expected


def test_last_record_of_a_repeated_step_wins(tmp_path):
    plan = CheckPlan(folder=tmp_path, last_step=10)
    plan.append(record(0, 1, weights="first attempt"))
    plan.append(record(0, 1))
    assert CheckPlan.from_environment(plan.to_environment()).records() == {1: {0: record(0, 1)}}


@pytest.mark.parametrize(
    ("spec", "changes"),
    [
        ({"strategy": "Synchronous"}, []),
        ({"strategy": "Asynchronous"}, ["with AllReduce instead of Asynchronous"]),
        ({"strategy": "LocalSteps"}, ["with AllReduce instead of LocalSteps"]),
        ({"strategy": "AllReduce", "gradients": {"encoding": "Int8"}}, ["without gradients.encoding"]),
    ],
)
def test_settings_that_are_never_exact_are_replaced(spec, changes):
    written = yaml.safe_dump(manifest(["python", "train.py"], **spec))
    request = Request(Path("training.yaml"), written, validation.training(yaml.safe_load(written)), Path())
    assert Trials(request, print).changes == changes
