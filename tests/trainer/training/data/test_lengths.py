"""paceline.shard(lengths=...) gives the workers equal work, uses every sample as before, and resumes exactly."""

import math
import random
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from itertools import count, pairwise

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    WeightedRandomSampler,
)

from paceline.training.data.position import DataPosition
from paceline.training.worker.training import WorkerTraining
from paceline_core.errors import UsageError
from tests.support.runs import environment, manifest, write
from tests.support.trainer.resume_data_position import Script, shuffled
from tests.support.trainer.sampling import (
    flat,
    loader,
    no_counting_for_others,  # noqa: F401 - a fixture
    numbers,
    workers,
)

DISTRIBUTIONS = {
    "two sizes": lambda generator: generator.choice([32, 32, 32, 160]),
    "uniform": lambda generator: generator.randint(1, 512),
    "long tail": lambda generator: math.ceil(generator.lognormvariate(5, 1)),
}


@pytest.fixture(autouse=True)
def _fixed_seed():
    torch.manual_seed(0)


def drawn(samples, distribution="uniform"):
    return [DISTRIBUTIONS[distribution](random.Random(index)) for index in range(samples)]


def steps_of_an_epoch(world_size, make_loader, lengths):
    """Return each step's batches of indices, one for each worker."""
    torch.manual_seed(0)
    shares = [worker.epoch(worker.shard(make_loader(), lengths=lengths)) for worker in workers(world_size)]
    return [[batch.reshape(-1).tolist() for (batch,) in step] for step in zip(*shares, strict=True)]


def used(steps):
    return Counter(index for step in steps for batch in step for index in batch)


def padded(lengths):
    return max(lengths) * len(lengths)


@pytest.mark.parametrize("distribution", DISTRIBUTIONS)
@pytest.mark.parametrize(
    ("world_size", "batch_size", "work"),
    [(4, 1, sum), (2, 1, sum), pytest.param(16, 1, sum, marks=pytest.mark.sweep), (4, 8, sum), (4, 8, padded)],
)
def test_lengths_win_back_most_of_the_waiting(distribution, world_size, batch_size, work):
    samples = 100 * world_size * batch_size
    lengths = drawn(samples, distribution)

    def duration_and_waiting(given):
        steps = steps_of_an_epoch(world_size, lambda: loader(samples, batch_size), given)
        works = [[work([lengths[index] for index in batch]) for batch in step] for step in steps]
        duration = sum(map(max, works))  # A step lasts as long as its largest batch.
        return duration, duration - sum(map(sum, works)) / world_size

    before, waiting = duration_and_waiting(None)
    after, _ = duration_and_waiting(lengths)
    assert before - after >= 0.7 * waiting > 0


@pytest.mark.parametrize("batch_size", [1, None])
def test_unshuffled_loader_is_balanced(batch_size):
    lengths = drawn(400, "two sizes")
    steps = steps_of_an_epoch(4, lambda: loader(400, batch_size, shuffle=False), lengths)
    assert sum(len({lengths[index] for (index,) in step}) > 1 for step in steps) <= 2, "one in each window"


LOADERS = {
    "whole steps": lambda: loader(720, 4),
    "a short last batch": lambda: loader(714, 4),
    "drop_last": lambda: loader(719, 4, drop_last=True),
    "less than a step": lambda: loader(6, 4),
    "with replacement": lambda: loader(720, 4, shuffle=False, sampler=WeightedRandomSampler(range(720), 900)),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_each_sample_is_used_as_often_as_without_lengths(kind):
    plain = steps_of_an_epoch(3, LOADERS[kind], None)
    balanced = steps_of_an_epoch(3, LOADERS[kind], drawn(len(LOADERS[kind]().dataset)))
    assert used(balanced) == used(plain)
    assert [list(map(len, step)) for step in balanced] == [list(map(len, step)) for step in plain]


def test_padding_repeats_as_few_samples_as_without_lengths():
    uses = used(steps_of_an_epoch(3, lambda: loader(100, 4), drawn(100)))
    assert Counter(uses.values()) == {1: 98, 2: 2}


def test_order_is_random_and_favors_no_worker():
    lengths = drawn(800)
    first, second = workers(2)
    own = first.shard(loader(800, 2), lengths=lengths)
    epochs = [flat(first.epoch(own)) for _ in range(2)]
    other = flat(second.epoch(second.shard(loader(800, 2), lengths=lengths)))
    batches = [{frozenset(order[at : at + 2]) for at in range(0, 400, 2)} for order in epochs]
    assert len(batches[0] & batches[1]) < 20
    assert 0.4 < np.mean([lengths[a] < lengths[b] for a, b in pairwise(epochs[0][::2])]) < 0.6, "no trend"
    assert 0.4 < np.mean([lengths[a] < lengths[b] for a, b in zip(epochs[0], other, strict=True)]) < 0.6


@pytest.mark.parametrize("convert", [tuple, np.array, torch.tensor, lambda values: torch.tensor(values).bfloat16()])
def test_lengths_may_be_any_sequence_of_numbers(convert):
    lengths = drawn(40, "two sizes")
    assert steps_of_an_epoch(2, loader, convert(lengths)) == steps_of_an_epoch(2, loader, lengths)


def test_infinite_sampler_is_read_one_window_at_a_time():
    (worker,) = workers(1)
    endless = DataLoader(numbers(4), 2, sampler=(index % 4 for index in count()))
    assert flat(worker.epoch(worker.shard(endless, lengths=[1, 9, 1, 9]), most=2)) == [0, 2, 1, 3]


@pytest.mark.slow
def test_resume_after_any_step_is_exact():
    def train(script):
        batches = script.shard(shuffled(), lengths=drawn(24))
        for _ in range(3):
            for (x,) in batches:
                script.step(x)

    whole = Script(0, {}, b"", tuple(range(1, 13)))
    train(whole)
    assert set(whole.states) >= set(range(1, 12))
    for step, state in whole.states.items():
        resumed = Script(0, {}, state, ())
        train(resumed)
        assert resumed.seen == whole.seen[step:], step


SAMPLES = 720
LENGTHS = drawn(SAMPLES)


def attempt(world_size, batch_size, lengths, position=None, steps=None):
    """Train from a position for each worker's `steps`, or to the epoch's end. Return the samples and the positions."""
    torch.manual_seed(0)
    samples = []
    positions = []
    for worker in workers(world_size):
        if position is not None:
            worker.sets.seek({0: DataPosition.from_stored(position.to_stored())}, 0)
        source = iter(worker.shard(loader(SAMPLES, batch_size), lengths=lengths))
        for number, batch in enumerate(source, start=1):
            samples += flat([batch])
            worker.step()
            if steps is not None and number == steps[worker.rank]:
                break
        positions.append(worker.sets.positions()[0])
    return samples, positions


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param((2, 3, LENGTHS), (3, 3, LENGTHS), id="more workers"),
        pytest.param((4, 3, LENGTHS), (2, 3, LENGTHS), id="fewer workers"),
        pytest.param((2, 3, LENGTHS), (2, 6, LENGTHS), id="another batch size"),
        pytest.param((2, 3, None), (2, 3, LENGTHS), id="lengths added"),
    ],
)
def test_changed_run_finishes_the_epoch_in_its_order(before, after, caplog):
    first, (position, *_) = attempt(*before, steps=[6] * 4)
    position = position if before[0] == after[0] else position.for_resharding(before[0])
    second, (position, *_) = attempt(*after, position, steps=[4] * 4)
    third, _ = attempt(*after, position)
    assert sorted(first + second + third) == list(range(SAMPLES))
    assert "takes full effect in the next epoch" in caplog.text


def test_next_epoch_is_grouped_for_the_new_workers():
    _, (position, _) = attempt(2, 3, LENGTHS, steps=[6, 6])
    orders = []
    for saved in (position.for_resharding(2), None):
        torch.manual_seed(0)
        worker = workers(3)[0]
        worker.sets.seek({0: saved} if saved else {}, 0)
        batches = worker.shard(loader(SAMPLES, 3), lengths=LENGTHS)
        worker.epoch(batches)
        orders.append(flat(worker.epoch(batches)))
    assert orders[0] == orders[1]


def test_workers_that_were_not_in_lockstep_are_resharded():
    first, positions = attempt(2, 3, LENGTHS, steps=[5, 8])
    position = positions[0].for_uneven_resharding([(0, 5), (0, 8)])
    second, _ = attempt(3, 3, LENGTHS, position)
    assert sorted(first + second) == list(range(SAMPLES))


def test_epoch_that_a_faster_worker_had_started_keeps_its_order():
    fast = workers(2)[0]
    batches = fast.shard(loader(SAMPLES, 3), lengths=LENGTHS)
    fast.epoch(batches)
    samples = flat(fast.epoch(batches, most=4))
    position = replace(fast.sets.positions()[0], epoch=0, given=7).for_uneven_resharding([(1, 4), (0, 7)])
    for worker in workers(3):
        worker.sets.seek({0: position}, 0)
        batches = worker.shard(loader(SAMPLES, 3), lengths=LENGTHS)
        worker.epoch(batches)
        samples += flat(worker.epoch(batches))
    assert sorted(samples) == list(range(SAMPLES))


def test_removing_lengths_within_an_epoch_warns(caplog):
    _, (position, _) = attempt(2, 3, LENGTHS, steps=[6, 6])
    attempt(2, 3, LENGTHS, position)
    assert not caplog.text
    attempt(2, 3, None, position)
    assert "pass the same lengths until this epoch ends" in caplog.text


def test_position_without_lengths_is_stored_as_in_earlier_releases():
    _, (position, _) = attempt(2, 3, None, steps=[6, 6])
    assert "group_size" not in position.to_stored()


class Streamed(IterableDataset):
    def __iter__(self):
        return iter(range(4))


class Unsized(Dataset):
    def __getitem__(self, index):
        return index


class OwnBatches(BatchSampler):
    pass


class OwnLoader(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


FOUR = [1, 2, 3, 4]
REFUSED = {
    "too few": (loader(4), [1, 2, 3], "got 3 lengths for a dataset of 4 samples"),
    "negative": (loader(4), [1, -2, 3, 4], "the length -2 for sample 1"),
    "not a number": (loader(4), [1, 2, math.nan, 4], "the length nan for sample 2"),
    "infinite": (loader(4), torch.tensor([1, 2, 3, math.inf]), "the length inf for sample 3"),
    "a function": (loader(4), len, "not a function"),
    "a generator": (loader(4), iter(FOUR), "one number for each sample"),
    "a single number": (loader(4), 4, "one number for each sample"),
    "strings": (loader(4), list("1234"), "one number for each sample"),
    "the samples themselves": (loader(4), [[1], [1, 2], [1], [1]], "one number for each sample"),
    "two dimensions": (loader(4), torch.ones(4, 1), "one number for each sample"),
    "a list of batches": ([1, 2, 3, 4], FOUR, "pass a plain DataLoader"),
    "a custom loader": (OwnLoader(numbers(4)), FOUR, "pass a plain DataLoader"),
    "an iterable dataset": (DataLoader(Streamed()), FOUR, "use a map-style dataset"),
    "a dataset without a length": (DataLoader(Unsized(), sampler=range(4)), FOUR, "give it a __len__"),
    "a DistributedSampler": (DataLoader(numbers(4), sampler=DistributedSampler(range(4), 2, 0)), FOUR, "shuffle=True"),
    "a batch sampler": (DataLoader(numbers(4), batch_sampler=OwnBatches(range(4), 2, False)), FOUR, "a batch_size"),
    "a sampler of lists": (DataLoader(numbers(4), None, sampler=[[0, 1], [2, 3]]), FOUR, "single indices"),
    "an index out of range": (DataLoader(numbers(4), sampler=[0, 7]), FOUR, "single indices below 4"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_unusable_lengths_are_refused(case):
    given, lengths, message = REFUSED[case]
    with pytest.raises(UsageError, match=message):
        list(workers(2)[0].shard(given, lengths=lengths))


def test_lengths_are_refused_for_sharded_data():
    (worker,) = workers(1)
    with pytest.raises(UsageError, match="give every worker the whole dataset"):
        worker.shard(loader(4), presharded=True, lengths=FOUR)
    with pytest.raises(UsageError, match="already sharded"):
        WorkerTraining.shard(None, worker.shard(loader(4)), lengths=FOUR)


@pytest.mark.parametrize(("batch_size", "lengths"), [(1, FOUR[::-1]), (2, FOUR)])
def test_workers_must_agree_on_lengths_and_batch_size(batch_size, lengths):
    first, second = workers(2)
    first.epoch(first.shard(loader(4, 1), lengths=FOUR))
    with pytest.raises(UsageError, match="pass the same lengths and batch size on every worker"):
        second.epoch(second.shard(loader(4, batch_size), lengths=lengths))


SCRIPT = """
import torch, paceline
torch.manual_seed(0)
lengths = [2, 9] * 20
data = [torch.randn(length, 4) for length in lengths]
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
loader = torch.utils.data.DataLoader(data, 2, shuffle=True, num_workers=1, multiprocessing_context="fork")
for step, x in paceline.steps(paceline.shard(loader, lengths=lengths), 1000):  # Only equal lengths can be stacked.
    optimizer.zero_grad()
    model(x).pow(2).mean().backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_real_run_resumes_exactly_after_kills_and_a_restart(tmp_path, strategy):
    file = write(tmp_path, SCRIPT, manifest(["python", "train.py"], strategy, checkpoint={"everySteps": 5}))
    done = subprocess.run(
        [sys.executable, "-P", "-m", "paceline.cli", "check-resume", file, "--steps", "26"],
        cwd=tmp_path,
        env=environment() | {"TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "All that was compared resumes exactly." in done.stdout
