"""A script that resumes after any step gets exactly its remaining batches."""

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import cycle
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, Sampler, Subset

from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training.recovery.resume import FINAL, SCHEDULE
from tests.support.seeds import is_sweep
from tests.support.trainer.resume_data_position import (
    KINDS,
    WORLD_SIZE,
    Counter,
    Script,
    kind,
    shuffled,
)
from tests.support.trainer.sampling import Nothing, Worker, no_counting_for_others, numbers  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow


class Augmented(Dataset[Any]):
    """A dataset with random augmentation."""

    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor(index) + torch.rand(())


class Read(IterableDataset[Any]):
    """A stream in random order."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.randperm(24))


@kind
def plain(script: Script) -> None:
    loader, test = script.shard(shuffled()), script.shard(DataLoader(numbers(8), batch_size=2))
    script.state(scheduler=script.scheduler)
    for _ in range(3):
        for (x,) in loader:
            script.step(x)
        script.scheduler.step()
        script.evaluate(test)


@kind
def its_scheduler_is_its_own_affair(script: Script) -> None:
    loader = script.shard(shuffled())
    for epoch in range(3):
        for group in script.optimizer.param_groups:
            group["lr"] = 1 / (1 + epoch)
        for (x,) in loader:
            script.step(x)
            for group in script.optimizer.param_groups:
                group["lr"] *= 0.9


@kind
def two_batches_a_step(script: Script) -> None:
    loader = script.shard(shuffled())
    for _ in range(3):
        for (x,), (y,) in zip(*[iter(loader)] * 2, strict=False):
            script.step(x, y)


@kind
def ends_epochs_by_itself(script: Script) -> None:
    loader, test, done = script.shard(shuffled()), script.shard(DataLoader(numbers(8))), Counter()
    script.state(done=done)
    for _ in range(3):
        for (x,) in loader:
            script.step(x)
            done.count += 1
            if done.count % 3 == 0:
                break
        script.evaluate(test)


@kind
def a_loader_for_each_epoch(script: Script) -> None:
    held = numbers(24)
    for _ in range(3):
        for (x,) in script.shard(DataLoader(held, batch_size=3, shuffle=True)):
            script.step(x)


@kind
def a_stream(script: Script) -> None:
    loader = script.shard(DataLoader(Read(), batch_size=3))
    for _ in range(3):
        for x in loader:
            script.step(x)


@kind
def augmented(script: Script) -> None:
    loader = script.shard(DataLoader(Augmented(), batch_size=3, shuffle=True))
    for _ in range(3):
        for x in loader:
            script.step(x)


@kind
def peeks_first(script: Script) -> None:
    loader = script.shard(shuffled())
    first = iter(loader)  # as in torch's tutorials
    script.evaluated.append(next(first)[0].tolist())
    for _ in range(3):
        for (x,) in loader:
            script.step(x)
        script.evaluated.append(next(iter(loader))[0].tolist())


@kind
def evaluates_on_training_data(script: Script) -> None:
    loader = script.shard(shuffled())
    done = Counter()
    script.state(done=done)
    script.evaluate(loader)
    for _ in range(3):
        for (x,) in loader:
            script.step(x)
            done.count += 1
            if done.count % 2:
                script.evaluate(loader)
        script.evaluate(loader)
        script.evaluate(loader)


@kind
def requests_each_batch(script: Script) -> None:
    def endless(loader: Any) -> Iterator[Any]:
        while True:
            yield from loader

    source, done = endless(script.shard(shuffled())), Counter()
    script.state(done=done)
    while True:
        (x,) = next(source)
        if done.count == 10:
            break
        script.step(x)
        done.count += 1


@kind
def a_second_data_set_restarts_whenever_it_ends(script: Script) -> None:
    one, two = script.shard(shuffled()), script.shard(shuffled(8, 2))
    others = iter(two)
    for _ in range(3):
        for (x,) in one:
            try:
                (y,) = next(others)
            except StopIteration:
                others = iter(two)
                (y,) = next(others)
            script.step(x, y)


@kind
def two_lists_together(script: Script) -> None:
    inputs, targets = ([torch.tensor([10 * i + j]) for i in range(12)] for j in range(2))
    for _ in range(3):
        for x, y in zip(script.shard(inputs), script.shard(targets), strict=True):
            assert y == x + 1
            script.step(x, y)


@kind
def draws_an_order_for_each_epoch(script: Script) -> None:
    held = numbers(48)
    for _ in range(3):
        drawn = Subset(held, torch.randperm(48)[:24].tolist())
        for (x,) in script.shard(DataLoader(drawn, batch_size=3)):
            script.step(x)


@kind
def a_data_set_for_each_round(script: Script) -> None:
    for _ in range(6):
        for _ in range(2):
            held = numbers(8)
            for (x,) in script.shard(DataLoader(held, batch_size=2, shuffle=True)):
                script.step(x)
        script.evaluate(script.shard(DataLoader(numbers(8))))


@kind
def an_epoch_for_each_step(script: Script) -> None:
    loader, done = script.shard(shuffled()), Counter()
    script.state(done=done)
    for _ in range(9):
        for (x,) in loader:
            script.step(x)
            break


@kind
def two_data_sets_together(script: Script) -> None:
    one, two = script.shard(shuffled()), script.shard(shuffled(12, 2))
    for _ in range(3):
        for (x,), (y,) in zip(one, two, strict=False):
            script.step(x, y)


@kind
def two_data_sets_together_that_are_left_early(script: Script) -> None:
    one, two, done = script.shard(shuffled()), script.shard(shuffled(12, 2)), Counter()
    script.state(done=done)
    for _ in range(3):
        for (x,), (y,) in zip(one, two, strict=False):
            script.step(x, y)
            done.count += 1
            if done.count % 2 == 0:
                break


class Shuffles(Sampler[int]):
    """A sampler that reshuffles its previous order in each epoch."""

    def __init__(self) -> None:
        self.order = list(range(24))

    def __iter__(self) -> Iterator[int]:
        random.shuffle(self.order)
        return iter(self.order)

    def __len__(self) -> int:
        return 24


@kind
def a_sampler_with_a_state(script: Script) -> None:
    loader = script.shard(DataLoader(numbers(24), batch_size=3, sampler=Shuffles()))
    for _ in range(3):
        for (x,) in loader:
            script.step(x)


@kind
def starts_at_the_resumed_epoch(script: Script) -> None:
    loader, test = script.shard(shuffled()), script.shard(DataLoader(numbers(8)))
    script.state(scheduler=script.scheduler)
    epochs = loader.epochs(3)
    for _ in epochs:
        for (x,) in loader:
            script.step(x)
        script.scheduler.step()
        script.evaluate(test)
    assert len(script.evaluated) == len(epochs) <= 3 - max(0, script.number_at_start - 1) // 4


@kind
def accumulated_up_to_the_last_batch(script: Script) -> None:
    loader = script.shard(shuffled(24, 4))  # three batches, of which two make a step
    held = list[torch.Tensor]()
    for _ in range(3):
        for number, (x,) in enumerate(loader, start=1):
            held.append(x)
            if number % 2 == 0 or number == len(loader):
                script.step(*held)
                held.clear()


@kind
def two_loaders_of_one_data_set(script: Script) -> None:
    held = numbers(24)
    one, two = (script.shard(DataLoader(held, batch_size=3, shuffle=True)) for _ in range(2))
    for _ in range(3):
        for (x,), (y,) in zip(one, two, strict=False):
            assert not torch.equal(x, y)
            script.step(x, y)


@kind
def two_data_sets_in_turn(script: Script) -> None:
    one, two = script.shard(shuffled()), script.shard(shuffled(12, 2))
    for _ in range(2):
        for (x,) in one:
            script.step(x)
        for (y,) in two:
            script.step(y)


@kind
def divides_by_itself(script: Script) -> None:
    held = numbers(24)
    sampler = DistributedSampler(held, WORLD_SIZE, script.worker.rank)  # type: ignore[var-annotated]
    loader = script.shard(DataLoader(held, batch_size=3, sampler=sampler))
    for epoch in range(3):
        loader.set_epoch(epoch)
        for (x,) in loader:
            script.step(x)


@kind
def a_batch_drawn_for_each_step(script: Script) -> None:
    loader, done = script.shard(shuffled()), Counter()
    script.state(done=done)
    while done.count < 9:
        (x,) = next(iter(loader))
        done.count += 1
        script.step(x)


@kind
def draws_by_itself(script: Script) -> None:
    done = Counter()
    script.state(done=done)
    torch.rand(3) if not done.count else None
    while done.count < 9:
        x = torch.randint(100, (3,))
        done.count += 1
        script.step(x)


@dataclass
class Whole:
    """An uninterrupted run."""

    said: dict[str, Any]
    scripts: list[Script] = field(default_factory=list)

    @property
    def steps(self) -> int:
        return self.scripts[0].number


def whole(name: str) -> Whole:
    run = Whole({})
    for rank in range(WORLD_SIZE):
        script = Script(rank, run.said, b"", tuple(range(1, 1000)))
        KINDS[name](script)
        script.own.script_ended()
        run.scripts.append(script)
    return run


UNCLEAR = (
    "draws_by_itself",
    "a_batch_drawn_for_each_step",
)  # The position of a collective call is ambiguous in these.


@pytest.mark.scalable
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.sweep_except(
    "two_data_sets_in_turn_from_resumed_epochs",
    "two_batches_a_step",
    "a_stream",
    "evaluates_on_training_data",
    "two_lists_together",
    "an_epoch_for_each_step",
    "a_sampler_with_a_state",
    "two_loaders_of_one_data_set",
    "a_batch_drawn_for_each_step",
)
def test_resume_after_any_step_yields_remaining_batches(name: str) -> None:
    run = whole(name)
    assert run.steps >= 6
    for stopped in range(1, run.steps + 1):
        store = {key: value for key, value in run.said.items() if not key.startswith("agree/")}
        for rank, before in enumerate(run.scripts):
            if not is_sweep() and rank != stopped % len(run.scripts):
                continue  # The workers take turns.
            script = Script(rank, store, before.states[stopped], ())
            KINDS[name](script)
            assert script.seen == before.seen[stopped:], (rank, stopped)
            for evaluated in script.evaluated:
                assert sorted(evaluated) in map(sorted, before.evaluated), "whole, or not at all"
            assert script.number == run.steps
            assert before.are_clear == (name not in UNCLEAR)
            if before.are_clear:
                where = [before.calls.index(call) for call in script.calls]
                assert where == sorted(set(where)), "each is known of its place"
                since = len(script.seen)
                assert not since or script.calls[-since:] == before.calls[-since:]


@pytest.mark.parametrize("name", KINDS)
def test_finished_worker_gets_no_batches_after_resume(name: str) -> None:
    run = whole(name)
    for rank, before in enumerate(run.scripts):
        script = Script(rank, dict(run.said), before.states[FINAL], ())
        KINDS[name](script)
        assert script.seen == []


def test_step_counting_loop_resumes_to_its_total() -> None:
    def train(script: Script) -> None:
        loader, step = script.shard(shuffled()), script.own.completed_steps()
        while step < 10:
            for (x,) in loader:
                script.step(x)
                step += 1
                if step == 10:
                    break
        assert not script.own.would_end_early
        script.own.script_ended()

    store: dict[str, Any] = {}
    before = Script(0, store, b"", tuple(range(1, 1000)))
    train(before)
    for stopped in range(1, 11):
        after = Script(0, store, before.states[stopped], ())
        train(after)
        assert after.seen == before.seen[stopped:], stopped


def prefetches_batches(script: Script) -> None:
    loader, computed = script.shard(shuffled()), [0.0]
    script.gradient_time = lambda: computed[0] or None
    for _ in range(3):
        batches = iter(loader)
        following = next(batches, None)
        while following is not None:
            (x,), following = following, next(batches, None)
            computed[0] = time.perf_counter()
            script.step(x)
            computed[0] = 0.0


def test_prefetched_batch_is_repeated_after_resume() -> None:
    store: dict[str, Any] = {}
    before = Script(0, store, b"", tuple(range(1, 1000)))
    prefetches_batches(before)
    for stopped in range(3, before.number):  # Prefetching is detected after three steps.
        script = Script(0, store, before.states[stopped], (stopped + 1,))
        prefetches_batches(script)
        assert script.seen == before.seen[stopped:], stopped
        if stopped + 1 in script.states:
            again = Script(0, store, script.states[stopped + 1], ())
            prefetches_batches(again)
            assert again.seen == before.seen[stopped + 1 :], stopped


def test_repeated_resumes_yield_same_batches() -> None:
    run = whole("plain")
    state, seen = b"", list[Any]()
    for stopped in (3, 4, 9, 12):
        script = Script(0, run.said, state, (stopped,))
        KINDS["plain"](script)
        seen += script.seen[: stopped - len(seen)]
        state = script.states[stopped]
    assert seen == run.scripts[0].seen


def test_skipped_epochs_yield_one_dry_run_batch() -> None:
    def train(script: Script, needs_dry_runs: bool) -> list[int]:
        within, training = [False], script.worker.training

        @contextmanager
        def dry_run() -> Iterator[None]:
            within[0] = True
            yield
            within[0] = False

        training.needs_dry_runs, training.dry_run = needs_dry_runs, dry_run  # type: ignore[method-assign]
        loader, last = script.shard(shuffled()), list[int]()
        for _ in range(3):
            for (x,) in loader:
                if not within[0]:
                    script.step(x)
            last.append(int(x[0]))
            del x
        return last

    store: dict[str, Any] = {}
    before = Script(0, store, b"", tuple(range(1, 1000)))
    train(before, needs_dry_runs=False)
    for stopped in range(1, before.number + 1):
        if stopped > 4:
            with pytest.raises(UnboundLocalError):
                train(Script(0, store, before.states[stopped], ()), needs_dry_runs=False)
        script = Script(0, store, before.states[stopped], ())
        assert len(train(script, needs_dry_runs=True)) == 3
        assert script.seen == before.seen[stopped:]


def test_new_batch_size_uses_each_sample_once() -> None:
    def train(script: Script, size: int) -> None:
        loader = script.shard(shuffled(24, size))
        for _ in range(2):
            for (x,) in loader:
                script.step(x)

    def samples(scripts: list[Script]) -> list[float]:
        return [sample for script in scripts for batch, *_ in script.seen for sample in batch]

    store: dict[str, Any] = {}
    before = [Script(rank, store, b"", (2,)) for rank in range(WORLD_SIZE)]
    for script in before:
        train(script, 2)
    store = {}
    after = [Script(rank, store, b.states[2], ()) for rank, b in enumerate(before)]
    for script in after:
        train(script, 4)
        script.seen = script.seen[:-3]  # those of the second epoch
    for script in before:
        script.seen = script.seen[:2]
    assert sorted(samples(before) + samples(after)) == list(range(24))


@pytest.mark.sweep
def test_many_short_lived_datasets_keep_state_bounded() -> None:
    script = Script(0, {}, b"", (1500,))
    for _ in range(1000):
        for (x,) in script.shard(DataLoader(numbers(8), batch_size=2)):
            script.step(x)
        script.evaluate(script.shard(DataLoader(numbers(4))))
    assert len(script.worker.sets._epochs) <= 4
    assert len(script.states[1500]) < 50_000


def test_alternating_steps_on_two_datasets_resume() -> None:
    def train(script: Script) -> None:
        one, two = script.shard(shuffled()), script.shard(shuffled(12, 2))
        for _ in range(3):
            for (x,) in one:
                script.step(x)
                (y,) = next(iter(two))
                script.step(y)

    store: dict[str, Any] = {}
    before = Script(0, store, b"", tuple(range(1, 1000)))
    train(before)
    for stopped in range(2, before.number + 1, 2):
        script = Script(0, store, before.states[stopped], ())
        train(script)
        assert script.seen == before.seen[stopped:], stopped


@pytest.mark.parametrize("is_first", [True, False])
def test_cycled_second_dataset_resumes_without_gaps(is_first: bool) -> None:
    def train(script: Script) -> None:
        one, two = script.shard(shuffled()), script.shard(shuffled(8, 2))
        for _ in range(3):
            pairs = zip(cycle(two), one, strict=False) if is_first else zip(one, cycle(two), strict=False)
            for (x,), (y,) in pairs:
                script.step(x, y)

    store: dict[str, Any] = {}
    before = Script(0, store, b"", tuple(range(1, 1000)))
    train(before)
    for stopped in range(1, before.number + 1):
        if stopped % 4 == 2:
            continue  # Only the next fetch shows whether the second loader is cycled or ends both.
        script = Script(0, store, before.states[stopped], ())
        train(script)
        assert [step[:2] for step in script.seen] == [step[:2] for step in before.seen[stopped:]], stopped


def test_stale_batch_is_repeated_after_resume() -> None:
    def train(script: Script) -> None:
        script.worker.training.recomputes = True
        for (x,) in script.shard(shuffled()):
            accepted = len(script.seen) != 1
            script.worker.training.last = LastStep(len(script.seen), 0, accepted, "" if accepted else "stale")
            script.step(x)

    store: dict[str, Any] = {}
    before = Script(0, store, b"", (2,))
    train(before)
    assert before.seen[1][0] == before.seen[2][0]
    after = Script(0, store, before.states[2], ())
    train(after)
    assert [batch for batch, *_ in after.seen[:1]] == [before.seen[1][0]]


def test_cycled_loader_resumes_with_all_batches() -> None:
    def train(script: Script) -> None:
        done = Counter()
        script.state(done=done)
        for (x,) in cycle(script.shard(shuffled())):
            if done.count == 14:
                break
            done.count += 1
            script.step(x)

    store: dict[str, Any] = {}
    before = Script(0, store, b"", tuple(range(1, 1000)))
    train(before)
    for stopped in (1, 3, 4, 6, 9):
        script = Script(0, store, before.states[stopped], ())
        train(script)
        assert len(script.seen) == 14 - stopped
        assert len({str(x) for x, *_ in script.seen[:4]}) == 4, "all batches come, and then again"
        if stopped <= 4:  # in the epoch itself
            assert script.seen == before.seen[stopped:], stopped


@pytest.mark.parametrize("in_each_step", [True, False])
def test_unregistered_per_step_scheduler_causes_warning(in_each_step: bool, caplog: pytest.LogCaptureFixture) -> None:
    def train(script: Script) -> None:
        loader = script.shard(shuffled())
        for _ in range(3):
            for (x,) in loader:
                script.step(x)
                if in_each_step:
                    script.scheduler.step()
            if not in_each_step:  # Skipping the finished epochs then advances it correctly.
                script.scheduler.step()

    store: dict[str, Any] = {}
    before = Script(0, store, b"", (4, 6))
    train(before)
    for state in before.states[4], before.states[6]:
        train(Script(0, store, state, ()))
    assert caplog.text.count(SCHEDULE) == 2 * in_each_step


@pytest.mark.parametrize("batches", [1, 2])  # for each step
def test_scaler_skipped_steps_are_not_mistaken_for_prefetching(batches: int) -> None:
    def train(script: Script) -> None:
        done, computed = Counter(), [0.0]
        script.state(done=done)
        script.gradient_time = lambda: computed[0] or None
        for (x,) in script.shard(shuffled(72)):
            done.count += 1
            computed[0] = time.perf_counter()
            if done.count > 2 and done.count % batches == 0:  # Otherwise the gradients overflow or accumulate.
                script.step(x)
                computed[0] = 0.0

    store: dict[str, Any] = {}
    before = Script(0, store, b"", tuple(range(1, 1000)))
    train(before)
    for stopped in range(1, before.number):
        script = Script(0, store, before.states[stopped], ())
        train(script)
        assert script.seen == before.seen[stopped:], stopped
