"""Snapshots at the ends of loops: after `break`, between stages, and at the end of the script."""

import pytest
import torch

from tests.support.trainer.resume_data_position import Script, shuffled
from tests.support.trainer.sampling import no_counting_for_others  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow


def weight(script):
    return script.optimizer.param_groups[0]["params"][0].detach()


def step(script, x, totals):
    script.step(x, torch.tensor(totals["steps"]), weight(script))
    totals["steps"] += 1


def steps_left(script, batches, totals, epochs):
    for index, (x,) in script.loops.steps(batches, 100):
        step(script, x, totals)
        if index + 1 >= 3 * epochs:
            break


def one_epoch(script, batches, totals):
    for (x,) in batches:
        step(script, x, totals)
        if totals["steps"] % 3 == 0:
            break
    totals["steps"] += 30


def epochs_completed(script, batches, totals, epochs):
    validation = script.shard(shuffled(6))
    for _ in script.loops.epochs(batches, epochs):
        one_epoch(script, batches, totals)
        weight(script).fill_(1)
        script.evaluate(validation)
        weight(script).fill_(0)
        totals["steps"] += 300


def epochs_left(script, batches, totals, epochs):
    for epoch in script.loops.epochs(batches, 100):
        one_epoch(script, batches, totals)
        if epoch + 1 >= epochs:
            break


def evaluation_left(script, batches, totals, epochs):
    validation = script.shard(shuffled())
    for _, (x,) in script.loops.steps(batches, 3 * epochs):
        step(script, x, totals)
        with torch.no_grad():
            for _ in script.loops.steps(validation, 4):
                break


def iterator_kept(script, batches, totals, epochs):
    for epoch in script.loops.epochs(batches, 100):
        script.bar = iter(batches)
        one_epoch(script, script.bar, totals)
        if epoch + 1 >= epochs:
            break


def plain_range(script, batches, totals, epochs):
    for _ in range(epochs):
        one_epoch(script, batches, totals)


def trained(loop, stages, state=b"", ask=()):
    """Run a loop for each stage's number of epochs. Return the script, and the totals that it saw after each."""
    script = Script(0, {}, state, ask)
    batches = script.shard(shuffled())
    kept = []
    for stage, epochs in enumerate(stages):
        totals = {"steps": 0}
        script.state(**{f"totals_{stage}": totals})
        next(iter(batches))
        loop(script, batches, totals, epochs)
        kept.append(totals["steps"])
    weight(script).fill_(5)
    totals["steps"] = -1
    script.own.script_ended()
    return script, kept


@pytest.mark.parametrize(
    "loop", [steps_left, epochs_completed, epochs_left, evaluation_left, iterator_kept, plain_range]
)
def test_training_for_longer_omits_the_code_after_the_loop(loop):
    short, _ = trained(loop, [2], ask=(6,))
    longer, totals = trained(loop, [4], short.states[6])
    whole, expected = trained(loop, [4])
    assert (longer.seen, totals) == (whole.seen[6:], expected)


@pytest.mark.parametrize("loop", [steps_left, epochs_completed, epochs_left])
def test_two_stages_resume_after_any_step(loop):
    whole, expected = trained(loop, [2, 2], ask=range(1, 12))
    for saved in range(1, 12):
        resumed, totals = trained(loop, [2, 2], whole.states[saved])
        assert (resumed.seen, totals) == (whole.seen[saved:], expected), saved


def test_loop_counter_is_not_restored_before_the_saved_data_position(caplog):
    def train(script):
        batches = script.shard(shuffled())
        script.state(progress=(progress := {"round": 0}))
        while progress["round"] < 3:
            for _, (x,) in script.loops.steps(batches, 2):
                script.step(x)
            progress["round"] += 1
        return script

    whole = train(Script(0, {}, b"", (5,)))
    assert train(Script(0, {}, whole.states[5], ())).seen == whole.seen[5:]
    assert "sees the initial value of progress" in caplog.text
    assert "with the weights of a later loop" in caplog.text


def test_object_registered_after_the_saved_data_position_is_restored():
    def train(script):
        totals = {}
        for _, (x,) in script.loops.steps(script.shard(shuffled()), 5):
            if not totals:
                script.state(totals=(totals := {"steps": 0}))
            step(script, x, totals)
        return script

    whole = train(Script(0, {}, b"", (3,)))
    assert train(Script(0, {}, whole.states[3], ())).seen == whole.seen[3:]
