"""Resuming scripts that also peek at their data, evaluate, or use several loaders."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Subset

from tests.support.trainer.resume_data_position import (
    Counter,
    Script,
    shuffled,
    two_data_sets_in_turn_from_resumed_epochs,
)
from tests.support.trainer.sampling import Worker, flat, no_counting_for_others, numbers, workers  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

Train = Callable[[Script], None]


def run_whole(train: Train) -> tuple[dict[str, Any], Script]:
    """Run an uninterrupted script, and return the shared store and the script."""
    store: dict[str, Any] = {}
    script = Script(0, store, b"", tuple(range(1, 1000)))
    train(script)
    return store, script


def resume(store: dict[str, Any], state: bytes, train: Train, ask: tuple[int, ...] = ()) -> Script:
    """Resume a script from `state` in a new run."""
    script = Script(0, {key: value for key, value in store.items() if not key.startswith("agree/")}, state, ask)
    train(script)
    return script


def evaluated_within_epochs_and_after_them(script: Script) -> None:
    loader, test, done = script.shard(shuffled()), script.shard(DataLoader(numbers(8), 2)), Counter()
    script.state(done=done)
    for _ in range(3):
        for (x,) in loader:
            script.step(x)
            done.count += 1
            if done.count % 3 == 0:
                script.evaluate(test)
        script.evaluate(test)


def evaluated_on_the_training_data_with_another_batch_size(script: Script) -> None:
    held = numbers(25)
    loader, test = script.shard(DataLoader(held, 3)), script.shard(DataLoader(held, 5))
    for _ in range(2):
        script.evaluate(test)
        for (x,) in loader:
            script.step(x)


def an_older_data_set_goes_after_younger_ones(script: Script) -> None:
    def fit(held: Any) -> None:
        for (x,) in script.shard(DataLoader(held, 2, shuffle=True)):
            script.step(x)

    first = numbers(8)
    fit(first)
    for _ in range(3):
        fit(numbers(8))
    del first
    for _ in range(3):
        fit(numbers(8))


@pytest.mark.parametrize(
    "train",
    [
        evaluated_within_epochs_and_after_them,
        evaluated_on_the_training_data_with_another_batch_size,
        an_older_data_set_goes_after_younger_ones,
    ],
)
def test_resume_keeps_batches_and_evaluations_intact(train: Train) -> None:
    store, before = run_whole(train)
    for stopped in range(1, before.number + 1):
        after = resume(store, before.states[stopped], train)
        assert all(after.evaluated), stopped
        assert [x for x, *_ in after.seen] == [x for x, *_ in before.seen[stopped:]], stopped


class Model:
    """A fake model that records the times of its forward and backward passes."""

    called, came = 0.0, 0.0

    def forward(self) -> None:
        self.called = time.perf_counter()

    def backward(self) -> None:
        self.came = time.perf_counter()


def a_step_with_each(batches: int, script: Script, model: Model) -> None:
    """Step after every `batches` batches, and after the loop with the remainder."""
    loader = script.shard(shuffled(24, 4))
    for _ in loader.epochs(4):
        held = list[torch.Tensor]()
        for (x,) in loader:
            held.append(x)
            model.forward()
            model.backward()
            if len(held) == batches:
                script.step(*held)
                held.clear()
        if held:
            script.step(*held)


def one_backward_pass_for_all_batches(script: Script, model: Model) -> None:
    loader, test = script.shard(shuffled(24, 4)), script.shard(DataLoader(numbers(8), 2))
    for _ in loader.epochs(4):
        for _ in test:
            model.forward()  # without torch.no_grad()
        held = []
        for (x,) in loader:
            held.append(x)
            model.forward()
        model.backward()
        script.step(*held)


@pytest.mark.parametrize(
    "accumulate",
    [partial(a_step_with_each, 2), partial(a_step_with_each, 9), one_backward_pass_for_all_batches],
    ids=["a step with two batches", "one step", "one backward pass"],
)
def test_step_after_loop_belongs_to_its_epoch(accumulate: Callable[..., None]) -> None:
    def train(script: Script) -> None:
        model = Model()

        def step(*batches: torch.Tensor) -> None:
            original_step(*batches)
            model.came = 0.0

        original_step, script.step = script.step, step  # type: ignore[method-assign]
        script.gradient_time, script.forward_time = lambda: model.came or None, lambda: model.called or None
        accumulate(script, model)

    store, before = run_whole(train)
    for stopped in range(1, before.number):
        assert resume(store, before.states[stopped], train).seen == before.seen[stopped:], stopped


def test_evaluation_is_complete_after_update_limit() -> None:
    script = Script(0, {}, b"", ())
    loader, test = script.shard(shuffled()), script.shard(DataLoader(numbers(8), 2))
    for number, (x,) in enumerate(loader):
        script.step(x)
        if number == 1:
            script.evaluate(test)
    script.worker.training.is_over = lambda: True  # type: ignore[method-assign]
    script.evaluate(test)
    assert [len(each) for each in script.evaluated] == [4, 4]


def test_sharding_only_evaluation_keeps_step_count() -> None:
    def train(script: Script) -> None:
        test, done = script.shard(DataLoader(numbers(8), 2)), Counter()
        script.state(done=done)
        while done.count < 9:
            x = torch.randint(100, (3,))
            done.count += 1
            script.step(x)
            if done.count % 3 == 0:
                with torch.no_grad():
                    script.evaluate(test)

    store, before = run_whole(train)
    for stopped in range(1, 9):
        assert len(resume(store, before.states[stopped], train).seen) == 9 - stopped, stopped


def test_rank_0_peek_keeps_shards_disjoint() -> None:
    a, b = workers(2)
    data = {w.rank: numbers(40) for w in (a, b)}

    def epoch(w: Worker) -> list[int]:
        return flat(w.epoch(w.shard(DataLoader(data[w.rank], 4, shuffle=True))))

    for _ in range(3):
        first = epoch(a)
        looks = a.shard(DataLoader(data[0], 8, shuffle=True))
        next(iter(looks))
        assert sorted(first + epoch(b)) == list(range(40))


def test_alternating_loaders_resume_twice() -> None:
    train = two_data_sets_in_turn_from_resumed_epochs
    store, before = run_whole(train)
    first = resume(store, before.states[8], train, ask=(9,))
    second = resume(store, first.states[9], train)
    assert [x for x, *_ in second.seen] == [x for x, *_ in before.seen[9:]]


def test_alternating_short_lived_datasets_keep_state_bounded() -> None:
    script = Script(0, {}, b"", ())
    for _ in range(50):
        for epochs in (2, 1):
            loader = script.shard(DataLoader(numbers(4), 2, shuffle=True))
            for _ in range(epochs):
                for (x,) in loader:
                    script.step(x)
    assert len(script.worker.sets.ended) < 10


def test_per_epoch_subsets_resume_with_dry_runs() -> None:
    within = [False]

    @contextmanager
    def dry_run() -> Iterator[None]:
        within[0] = True
        yield
        within[0] = False

    def train(script: Script) -> None:
        training = script.worker.training
        training.needs_dry_runs, training.dry_run = script.number > 0, dry_run  # type: ignore[method-assign]
        held = numbers(48)
        for _ in range(3):
            for (x,) in script.shard(DataLoader(Subset(held, torch.randperm(48)[:24].tolist()), 3, shuffle=True)):
                if not within[0]:
                    script.step(x)

    store, before = run_whole(train)
    after = resume(store, before.states[9], train)
    assert [x for x, *_ in after.seen] == [x for x, *_ in before.seen[9:]]
