"""The sample of steps follows a budget of time, has no period, and gets denser after a slow step."""

from collections import Counter

import pytest

from paceline.diagnosis.probe import step_sample
from paceline.diagnosis.probe.step_sample import EARLY_STEPS, StepSample

STEPS = range(10_000, 60_000)


def settled(seconds, waits=0):
    sample = StepSample()
    sample.waits = waits
    assert all(map(sample.chooses, range(1, EARLY_STEPS + 1)))
    sample.adapt([seconds] * 100)
    return sample


def chosen(sample):
    return {step for step in STEPS if sample.chooses(step)}


@pytest.mark.parametrize(
    ("seconds", "waits", "share"),
    [(0.001, 0, 1 / 256), (0.035, 0, 1 / 16), (0.035, 80, 1 / 256), (0.5, 0, 1), (5.0, 80, 1)],
)
def test_share_follows_the_length_and_the_waits_of_a_step(seconds, waits, share):
    assert len(chosen(settled(seconds, waits))) / len(STEPS) == pytest.approx(share, rel=0.03)


@pytest.mark.parametrize("period", [2, 3, 8, 10, 16, 50, 64, 100])
def test_each_position_in_a_scripts_period_is_sampled_equally_often(period):
    steps = chosen(settled(0.035))
    positions = Counter(step % period for step in steps)
    assert [positions[each] for each in range(period)] == pytest.approx([len(steps) / period] * period, rel=0.25)


def test_ranks_choose_the_same_steps_or_a_part_of_each_others():
    assert chosen(settled(0.034)) == chosen(settled(0.037))
    assert chosen(settled(0.030)) < chosen(settled(0.034))


def test_powers_of_two_are_always_sampled():
    assert all(map(settled(0.001).chooses, (64, 128, 1024, 1 << 20)))


def test_slow_step_makes_the_sample_dense_until_it_could_recur():
    sample = settled(0.035)
    sample.adapt([0.035] * 49 + [0.5])
    assert all(map(sample.chooses, range(1001, 1051)))
    assert len(chosen(sample)) / len(STEPS) == pytest.approx(1 / 16, rel=0.03)


def test_long_pause_buys_a_limited_number_of_steps():
    sample = settled(0.035)
    sample.adapt([3600.0])
    assert sample.dense_steps == step_sample.MAX_DENSE_STEPS


def test_steps_that_always_vary_are_not_slow():
    sample = StepSample()
    for _ in range(10):
        sample.adapt([0.02, 0.03, 0.05, 0.09] * 10)
    assert sample.dense_steps == 0
