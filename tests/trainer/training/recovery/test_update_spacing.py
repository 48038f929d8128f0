"""A resume within an epoch keeps the batches after which a script updates, or warns."""

import time
from dataclasses import replace

import pytest
from torch.utils.data import DataLoader

import paceline
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from tests.support.trainer.resume_data_position import Counter, Script
from tests.support.trainer.sampling import no_counting_for_others, numbers  # noqa: F401 - a fixture

BATCHES = 14  # Of one worker in an epoch.
CURE = "paceline.numbered(batches)"


def numbered(batches):
    return batches.numbered()


# Whether to update, by the loop's index, the loader's length and a registered count of all batches.
RULES = {
    "first of three": lambda index, length, count: index % 3 == 0,
    "first of three, and last": lambda index, length, count: index % 3 == 0 or index == length - 1,
    "third, and last": lambda index, length, count: (index + 1) % 3 == 0 or index == length - 1,
    "registered count": lambda index, length, count: count % 3 == 1,
    "token budget": lambda index, length, count: count in (2, 6, 10, 13, 17, 22, 25, 27),
    "skipped by a scaler": lambda index, length, count: (index + 1) % 2 == 0 and count not in (2, 12, 20),
    "each": lambda index, length, count: True,
}


def run(rule, loop, state=b"", saves=()):
    script = Script(0, {}, state, saves)
    batches = script.shard(DataLoader(numbers(2 * BATCHES), batch_size=1))
    counter = Counter()
    script.state(counter=counter)
    for _ in script.loops.epochs(batches, 2):
        for index, (batch,) in loop(batches):
            counter.count += 1
            script.gradient_time = lambda at=time.perf_counter(): at  # noqa: B008 - the time of this batch's backward pass
            if RULES[rule](index, len(batches), counter.count):
                script.step(batch)
                script.gradient_time = lambda: None
    return script


def updates(script):
    return [batch for batch, *_ in script.seen]


@pytest.mark.parametrize(
    ("rule", "loop"),
    [*((rule, numbered) for rule in list(RULES)[:3]), *((rule, enumerate) for rule in list(RULES)[2:])],
)
def test_resume_after_any_step_is_exact_and_silent(rule, loop, caplog):
    whole = run(rule, loop, saves=range(1, 12))
    for step in sorted(whole.states):
        assert updates(run(rule, loop, whole.states[step])) == updates(whole)[step:]
    assert CURE not in caplog.text


@pytest.mark.parametrize(("rule", "step"), [("first of three", 4), ("first of three, and last", 7)])
def test_shifted_updates_warn_once_after_each_resume(rule, step, caplog):
    whole = run(rule, enumerate, saves=[step])
    resumed = run(rule, enumerate, whole.states[step], saves=[step + 3])
    assert updates(resumed) != updates(whole)[step:]
    assert caplog.text.count(CURE) == 1
    assert "updates came every 3 batches" in caplog.text
    run(rule, enumerate, resumed.states[step + 3])
    assert caplog.text.count(CURE) == 2


def test_snapshot_of_an_earlier_release_resumes_without_a_comparison(caplog):
    whole = run("first of three", numbered, saves=[4])
    earlier = replace(WorkerSnapshot.decode(whole.states[4]), update_spacings=None).encode()
    assert updates(run("first of three", numbered, earlier)) == updates(whole)[4:]
    assert CURE not in caplog.text


def test_standalone_run_numbers_any_iterable():
    assert list(paceline.numbered("ab")) == [(0, "a"), (1, "b")]
