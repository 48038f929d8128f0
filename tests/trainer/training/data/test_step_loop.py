"""paceline.steps, and hand-written loops over steps, from a snapshot after any step."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import paceline
from paceline.diagnosis.probe.step_rows import LastStep
from paceline_core.errors import UsageError
from tests.support.trainer.resume_data_position import WORLD_SIZE, Script, shuffled
from tests.support.trainer.sampling import no_counting_for_others, numbers  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow


def steps(script, batches, total):
    return script.loops.steps(batches, total)


def plain(script):
    for step, (x,) in steps(script, script.shard(shuffled()), 10):
        script.step(x, torch.tensor(step))


def whole_epochs(script):
    for step, (x,) in steps(script, script.shard(shuffled()), 8):
        script.step(x, torch.tensor(step))


def accumulation(script):
    for step, (x,) in steps(script, script.shard(shuffled(30)), 16):
        if step % 2:
            script.step(x, torch.tensor(step))


def distributed_sampler(script):
    data = numbers(24)
    loader = DataLoader(data, 3, sampler=DistributedSampler(data, WORLD_SIZE, 0))
    for step, (x,) in steps(script, script.shard(loader), 10):
        script.step(x, torch.tensor(step))


def two_loops(script):
    batches = script.shard(shuffled())
    for total in (6, 5):
        for step, (x,) in steps(script, batches, total):
            script.step(x, torch.tensor(step))


def one_loop_repeated(script):
    loop = steps(script, script.shard(shuffled()), 5)
    for _ in range(3):
        for step, (x,) in loop:
            script.step(x, torch.tensor(step))


def within_epochs(script, total=3):
    batches = script.shard(shuffled())
    for epoch in batches.epochs(4):
        for step, (x,) in steps(script, batches, total):
            script.step(x, torch.tensor([epoch, step]))


def before_epochs(script):
    batches = script.shard(shuffled())
    for step, (x,) in steps(script, batches, 6):
        script.step(x, torch.tensor(step))
    for epoch in batches.epochs(3):
        for (x,) in batches:
            script.step(x, torch.tensor(epoch))


def evaluation_within(script):
    batches = script.shard(shuffled())
    held_out = script.shard(shuffled(12))
    for _, (x,) in steps(script, batches, 10):
        with torch.no_grad():
            evaluated = [step for step, _ in steps(script, held_out, 3)]
        script.step(x, torch.tensor(evaluated))


def hand_written(script, loader=None):
    batches = script.shard(loader or shuffled())
    source = iter(batches)
    for step in range(script.own.completed_steps(), 14):
        try:
            (x,) = next(source)
        except StopIteration:
            source = iter(batches)
            (x,) = next(source)
        script.step(x, torch.tensor(step))


@pytest.mark.parametrize(
    ("train", "updates"),
    [
        (plain, 10),
        (whole_epochs, 8),
        (accumulation, 8),
        (distributed_sampler, 10),
        (two_loops, 11),
        (one_loop_repeated, 15),
        (within_epochs, 12),
        (before_epochs, 18),
        (evaluation_within, 10),
        (hand_written, 14),
    ],
)
def test_resume_after_any_step_is_exact(train, updates):
    whole = Script(0, {}, b"", tuple(range(1, updates + 1)))
    train(whole)
    assert len(whole.seen) == updates
    assert whole.seen[0][0] != whole.seen[4][0], "each epoch has its own order"
    assert set(whole.states) >= set(range(1, updates))
    for step, state in whole.states.items():
        resumed = Script(0, {}, state, ())
        train(resumed)
        assert resumed.seen == whole.seen[step:], step


def test_steps_resumes_the_checkpoint_of_a_hand_written_loop():
    whole = Script(0, {}, b"", (6,))
    hand_written(whole)
    resumed = Script(0, {}, whole.states[6], ())
    plain(resumed)
    assert resumed.seen == whole.seen[6:10]


def test_hand_written_loop_with_sampler_does_not_skip_epochs():
    data = numbers(24)
    loader = DataLoader(data, 3, sampler=DistributedSampler(data, WORLD_SIZE, 0))
    whole = Script(0, {}, b"", (10,))
    hand_written(whole, loader)
    with pytest.raises(StopIteration):
        hand_written(Script(0, {}, whole.states[10], ()), loader)


def test_resume_that_skips_a_loops_start_is_rejected():
    whole = Script(0, {}, b"", (5,))
    within_epochs(whole, 6)
    with pytest.raises(UsageError, match="began in epoch 0, but this one begins in epoch 1"):
        within_epochs(Script(0, {}, whole.states[5], ()), 6)


def test_finished_step_loop_can_be_extended():
    longer = Script(0, {}, b"", ())
    plain(longer)
    shorter = Script(0, {}, b"", (8,))
    whole_epochs(shorter)
    resumed = Script(0, {}, shorter.states[8], ())
    loop = steps(resumed, resumed.shard(shuffled()), 10)
    assert len(loop) == 2
    assert [(x.tolist(), step) for step, (x,) in loop] == [seen[:2] for seen in longer.seen[8:]]


def test_recomputed_batch_keeps_its_step_number():
    script = Script(0, {}, b"", ())
    training = script.worker.training
    training.recomputes = True
    seen = []
    for step, (x,) in steps(script, script.shard(shuffled()), 3):
        seen.append((step, x.tolist()))
        script.step(x)
        is_stale = len(seen) == 3
        training.last = LastStep(len(seen), 0, not is_stale, "stale" if is_stale else "")
    assert [step for step, _ in seen] == [0, 1, 2, 2]
    assert seen[2] == seen[3]


def test_standalone_steps_advance_the_sampler_epoch():
    data = numbers(4)
    sampler = DistributedSampler(data, 1, 0)
    loop = paceline.steps(DataLoader(data, 2, sampler=sampler), 5)
    assert len(loop) == 5
    assert [(step, sampler.epoch) for step, _ in loop] == [(0, 0), (1, 0), (2, 1), (3, 1), (4, 2)]


def test_steps_rejects_an_exhausted_loader():
    with pytest.raises(UsageError, match="no batch from its loader after 2 of 5 steps"):
        list(paceline.steps(iter([1, 2]), 5))
    script = Script(0, {}, b"", ())
    with pytest.raises(UsageError, match="no batch from its loader after 0 of 5 steps"):
        list(steps(script, script.worker.shard([], presharded=True), 5))


@pytest.mark.parametrize("total", [-1, 1e3, None])
def test_steps_rejects_an_invalid_total(total):
    with pytest.raises(UsageError, match="whole number of steps"):
        paceline.steps([1], total)
