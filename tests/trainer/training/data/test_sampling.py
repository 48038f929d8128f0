"""The workers together get every sample in each epoch, even if one of them peeks at the loader."""

import copy
import gc
import random
import warnings
from collections import UserDict
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
    default_collate,
    get_worker_info,
    random_split,
)

import paceline
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training.data import datasets
from paceline.training.data.epochs import Epochs
from paceline.training.data.random_state import CommonRandom
from paceline.training.data.sampling import batched, batches_length, mix, share, share_length
from paceline.training.data.sharded_loader import ShardedLoader
from paceline.training.worker.training import WorkerTraining
from paceline_core.errors import UsageError
from tests.support.seeds import examples
from tests.support.trainer.resume_data_position import Script
from tests.support.trainer.sampling import (
    Worker,
    flat,
    loader,
    no_counting_for_others,  # noqa: F401 - a fixture
    numbers,
    workers,
)


def test_each_epoch_is_reshuffled_however_shard_is_called() -> None:
    for shards_each_epoch in (False, True):
        a, b = workers(2)
        ours = [loader(), loader()]
        kept = [w.shard(own_loader) for w, own_loader in zip((a, b), ours, strict=True)]
        epochs = []
        for _ in range(3):
            parts = [
                w.epoch(w.shard(own_loader) if shards_each_epoch else k)
                for w, own_loader, k in zip((a, b), ours, kept, strict=True)
            ]
            epochs.append([flat(p) for p in parts])
            assert sorted(epochs[-1][0] + epochs[-1][1]) == list(range(40))
        assert len({tuple(first) for first, _ in epochs}) == 3


def test_new_loader_on_the_same_dataset_continues_its_epochs() -> None:
    (a,) = workers(1)
    data = numbers(20)
    orders = {tuple(flat(a.epoch(a.shard(DataLoader(data, 4, shuffle=True))))) for _ in range(3)}
    assert len(orders) == 3
    plain = [*range(20)]
    orders = {tuple(int(i) for b in a.epoch(a.shard(DataLoader(plain, 4, shuffle=True))) for i in b) for _ in range(3)}
    assert len(orders) == 3, "nor can a list be referred to weakly"


def order_of(seed: int, generator: int | None = None) -> list[int]:
    torch.manual_seed(seed)
    rng = None if generator is None else torch.Generator().manual_seed(generator)
    (a,) = workers(1)
    return flat(a.epoch(a.shard(loader(generator=rng))))


def test_order_follows_the_script_or_loader_seed() -> None:
    assert order_of(1) == order_of(1) != order_of(2)
    assert order_of(1, 7) == order_of(2, 7) != order_of(1, 8)


def test_all_workers_shuffle_with_rank_0s_seed() -> None:
    a, b = workers(2)
    parts = []
    for w in (a, b):
        torch.manual_seed(100 + w.rank)
        parts += flat(w.epoch(w.shard(loader(generator=torch.Generator().manual_seed(w.rank)))))
    assert sorted(parts) == list(range(40))


def test_sharding_uses_the_rng_like_a_plain_loader() -> None:
    def after(wrapped: bool, generator: torch.Generator | None) -> list[Any]:
        torch.manual_seed(3), random.seed(3), np.random.seed(3)
        data_loader = loader(generator=generator, sampler=Python(), shuffle=None)
        list(workers(1)[0].shard(data_loader) if wrapped else range(1))
        return [random.random(), np.random.rand()]

    assert after(True, None) == after(False, None)
    generator = torch.Generator().manual_seed(5)
    torch.manual_seed(3)
    list(workers(1)[0].shard(loader(generator=generator)))
    ordinary = torch.Generator().manual_seed(5)
    torch.empty((), dtype=torch.int64).random_(generator=ordinary)  # DataLoader's seed for its processes
    assert torch.equal(generator.get_state(), ordinary.get_state())
    assert torch.initial_seed() == 3
    assert torch.equal(torch.rand(3), torch.rand(3, generator=torch.Generator().manual_seed(3)))


def peek_at(worker: Worker, batches: ShardedLoader, how: str) -> Any:
    """Peek at the loader in one of several ways, and return any iterator that must stay alive."""
    match how:
        case "first":
            next(iter(batches), None)
        case "held":
            held = iter(batches)
            next(held, None)
            return held
        case "all":
            list(batches)
        case "length":
            len(batches)
        case "unread":
            return iter(batches)
    return None


HOW = ["first", "held", "all", "length", "unread"]


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize("when", ["before", "during", "last", "after"])
@pytest.mark.parametrize("steps", [5, 1])
def test_peek_by_one_worker_keeps_epochs_aligned(how: str, when: str, steps: int) -> None:
    a, b = workers(2)
    batches = {w: w.shard(loader(size=20 // steps)) for w in (a, b)}
    held = []
    for epoch in range(3):
        parts = []
        for w in (a, b):
            peeks = w is a and epoch != 2

            def during(step: int, w: Worker = w, peeks: bool = peeks) -> None:
                if peeks and step == {"during": steps // 2, "last": steps - 1}.get(when):
                    held.append(peek_at(w, batches[w], how))

            if peeks and when == "before":
                held.append(peek_at(w, batches[w], how))
            parts += flat(w.epoch(batches[w], during=during))
            if peeks and when == "after":
                held.append(peek_at(w, batches[w], how))
        assert sorted(parts) == list(range(40)), epoch


@pytest.mark.parametrize("when", ["before", "between", "within"])
def test_peek_at_another_loader_keeps_epochs_aligned(when: str) -> None:
    a, b = workers(2)
    batches = {w: (w.shard(loader()), w.shard(loader()), w.shard(loader(8))) for w in (a, b)}
    for _ in range(3):
        parts = {0: list[int](), 1: list[int]()}
        for w in (a, b):
            for number in (0, 1):
                looks_at = batches[w][1 - number]
                if w is a and when == "before":
                    next(iter(looks_at))

                def during(step: int, w: Worker = w, looks_at: ShardedLoader = looks_at) -> None:
                    if step == 2:
                        list(batches[w][2])  # an evaluation
                    if w is a and when == "within" and step == 3:
                        len(looks_at), iter(looks_at)

                parts[number] += flat(w.epoch(batches[w][number], during=during))
                if w is a and when == "between":
                    next(iter(looks_at))
        assert [sorted(part) for part in parts.values()] == [list(range(40))] * 2


def test_peek_with_per_epoch_loaders_keeps_epochs_aligned() -> None:
    a, b = workers(2)
    held = {w: (data := numbers(40), w.shard(DataLoader(data, 4, shuffle=True))) for w in (a, b)}
    next(iter(held[a][1]))
    for _ in range(3):
        parts = [flat(w.epoch(w.shard(DataLoader(held[w][0], 4, shuffle=True)))) for w in (a, b)]
        assert sorted(parts[0] + parts[1]) == list(range(40))


def test_breaking_out_early_ends_the_epoch() -> None:
    a, b = workers(2)
    batches = {w: w.shard(loader()) for w in (a, b)}
    firsts = []
    for _ in range(3):
        parts = [flat(w.epoch(batches[w], most=2)) for w in (a, b)]
        assert len(set(parts[0] + parts[1])) == 16
        firsts.append(tuple(parts[0]))
    assert len(set(firsts)) == 3


def test_new_iterator_per_step_yields_different_batches() -> None:
    (a,) = workers(1)
    batches, seen = a.shard(loader()), set()
    for _ in range(5):
        seen.add(tuple(flat([next(iter(batches))])))
        a.step()
    assert len(seen) == 5


def test_steps_after_the_loop_advance_the_epoch() -> None:
    (a,) = workers(1)
    batches, orders = a.shard(loader()), set()
    for _ in range(3):
        orders.add(tuple(flat(list(batches))))
        a.step()
    assert len(orders) == 3


def test_training_and_validation_do_not_shift_each_other() -> None:
    a, b = workers(2)
    train, test = numbers(40), numbers(12)
    for epoch in range(3):
        parts, tested = [], []
        for w in (a, b):
            parts += flat(w.epoch(w.shard(DataLoader(train, 4, shuffle=True))))
            if epoch == 1 or w is b:  # worker 0 skips it once, or rather most times
                tested += flat(list(w.shard(DataLoader(test, 4)))) if epoch == 1 else []
        assert sorted(parts) == list(range(40))
        assert sorted(tested) == (list(range(12)) if epoch == 1 else [])


def test_datasets_of_equal_size_are_shuffled_differently() -> None:
    (a,) = workers(1)
    first, second = a.shard(loader()), a.shard(loader())
    pairs = [(x[0].tolist(), y[0].tolist()) for x, y in zip(first, second, strict=True)]
    assert [x for x, _ in pairs] != [y for _, y in pairs]


def test_two_subsets_of_one_dataset_are_sharded_separately() -> None:
    a, b = workers(2)
    data = numbers(30)
    for _ in range(2):
        seen: dict[str, list[int]] = {"train": [], "test": []}
        for w in (a, b):
            seen["train"] += flat(w.epoch(w.shard(DataLoader(data, 3, sampler=SubsetRandomSampler(range(24))))))
            seen["test"] += flat(list(w.shard(DataLoader(data, 3, sampler=SubsetRandomSampler(range(24, 30))))))
        assert (sorted(seen["train"]), sorted(seen["test"])) == (list(range(24)), list(range(24, 30)))


def test_set_epoch_restores_that_epochs_order() -> None:
    (a,), (again,) = workers(1), workers(1)
    torch.manual_seed(0)
    batches, resumed = a.shard(loader()), again.shard(loader())
    whole = [flat(a.epoch(batches)) for _ in range(4)]
    resumed.set_epoch(2)
    assert [flat(again.epoch(resumed)) for _ in range(2)] == whole[2:]


class Counting(DataLoader[Any]):
    """A loader like accelerate's, whose order depends on the number of completed iterations."""

    iteration = 0

    def set_epoch(self, epoch: int) -> None:
        self.iteration = epoch

    def __iter__(self) -> Iterator[Any]:
        order = torch.randperm(40, generator=torch.Generator().manual_seed(self.iteration))
        yield from ([part] for part in order.split(4))
        self.iteration += 1


def test_loader_with_set_epoch_receives_the_epoch() -> None:
    """Hugging Face's Trainer takes exactly len(loader) batches, so the iterator never finishes."""
    store: dict[str, Any] = {}
    a, b, again = (Worker(rank, 2, store) for rank in (0, 1, 1))  # the last in the place of the one before
    whole = {w: w.shard(Counting(numbers(40), 4)) for w in (a, b)}
    epochs = [[flat(w.epoch(whole[w], most=5)) for w in (a, b)] for _ in range(3)]
    assert [sorted(x + y) for x, y in epochs] == [list(range(40))] * 3
    assert len({tuple(first) for first, _ in epochs}) == 3
    batches = again.shard(Counting(numbers(40), 4))
    batches.set_epoch(2)
    assert flat(again.epoch(batches, most=5)) == epochs[2][1]


def test_deleted_datasets_are_not_retained() -> None:
    (a,) = workers(1)
    for _ in range(5):
        a.epoch(a.shard(loader()))
    gc.collect()
    assert a.sets._known == {}


class Python(Sampler[int]):
    """Draws from Python's and numpy's global generators."""

    def __len__(self) -> int:
        return 40

    def __iter__(self) -> Iterator[int]:
        return iter(np.random.permutation(random.sample(range(40), 40)).tolist())


class Own(Python):
    """Draws from generators of its own, seeded differently everywhere."""

    def __init__(self) -> None:
        self.numpy, self.python, self.torch = np.random.default_rng(), random.Random(), torch.Generator()
        self.torch.seed()

    def __iter__(self) -> Iterator[int]:
        first = self.numpy.permutation(40)[torch.randperm(40, generator=self.torch)].tolist()
        return iter(self.python.sample(first, 40))


class Hidden(Python):
    """Draws from a source of randomness that cannot be seeded."""

    def __iter__(self) -> Iterator[int]:
        return iter(random.SystemRandom().sample(range(40), 40))


class Endless(Sampler[int]):
    def __iter__(self) -> Iterator[int]:
        while True:
            yield from torch.randperm(40).tolist()


class Pairs(Sampler[list[int]]):
    """A batch sampler: batches of neighbours, shuffled."""

    def __init__(self, count: int = 20) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[list[int]]:
        for i in torch.randperm(self.count).tolist():
            yield [2 * i, 2 * i + 1]


def parts_of(make: Callable[[], Any], count: int = 2) -> list[list[int]]:
    return [flat(w.epoch(w.shard(make()))) for w in workers(count)]


@pytest.mark.parametrize("sampler", [Python, Own])
def test_custom_samplers_draw_the_same_order_on_all_workers(sampler: type[Sampler[int]]) -> None:
    first, second = parts_of(lambda: DataLoader(numbers(40), 4, sampler=sampler()))
    assert sorted(first + second) == list(range(40)) != first + second


def test_unseedable_sampler_is_rejected() -> None:
    with pytest.raises(
        UsageError,
        match="worker-1 and worker-0 draw different orders of TensorDataset of 40 by Hidden of 40 in epoch 0",
    ):
        parts_of(lambda: DataLoader(numbers(40), 4, sampler=Hidden()))


def test_dataset_differing_from_rank_0s_is_rejected() -> None:
    a, b = workers(2)
    a.shard(DataLoader(numbers(13), 4))
    with pytest.raises(
        UsageError,
        match=r"worker-1 passed TensorDataset of 12 by SequentialSampler of 12 to paceline.shard\(\), but worker-0 passed TensorDataset of 13",
    ):
        list(b.shard(DataLoader(numbers(12), 4)))


def test_random_split_differing_between_workers_is_rejected() -> None:
    a, b = workers(2)
    parts = [random_split(numbers(40), [30, 10], torch.Generator().manual_seed(s))[0] for s in (1, 1, 2)]
    a.shard(DataLoader(parts[0], 4))
    assert len(list(b.shard(DataLoader(parts[1], 4)))) == 4
    b = Worker(1, 2, a.sets._store._said)  # type: ignore[attr-defined]
    with pytest.raises(UsageError, match=r"Subset of 30 \(\w{8}\) .*give random_split a generator with a fixed seed"):
        list(b.shard(DataLoader(parts[2], 4)))


def test_weighted_and_replacement_samplers_are_sharded() -> None:
    def weighted() -> DataLoader[Any]:
        return DataLoader(numbers(40), 4, sampler=WeightedRandomSampler([1.0] * 20 + [0.0] * 20, 100))

    def replaced() -> DataLoader[Any]:
        return DataLoader(numbers(40), 4, sampler=RandomSampler(range(40), replacement=True, num_samples=100))

    for make in (weighted, replaced):
        first, second = parts_of(make)
        assert (len(first), len(second)) == (50, 50)
        assert first != second
    assert max(i for part in parts_of(weighted) for i in part) < 20


def test_custom_batch_samplers_are_divided_by_batch() -> None:
    first, second = parts_of(lambda: DataLoader(numbers(40), batch_sampler=Pairs()))
    assert sorted(first + second) == list(range(40))
    assert all(a + 1 == b for a, b in zip(first[::2], first[1::2], strict=True))
    sizes = [len(part) for part in parts_of(lambda: DataLoader(numbers(40), batch_sampler=Pairs(5)), 3)]
    assert sizes == [4, 4, 4], "the rest is filled up"


def test_loader_without_automatic_batching_is_sharded() -> None:
    def bulk() -> DataLoader[Any]:
        return DataLoader(numbers(40), batch_size=None, sampler=BatchSampler(RandomSampler(range(40)), 4, False))

    first, second = parts_of(bulk)
    assert sorted(first + second) == list(range(40))
    a, b = workers(2)
    single = [
        [int(i) for (i,) in w.epoch(w.shard(DataLoader(numbers(40), batch_size=None, shuffle=True)))] for w in (a, b)
    ]
    assert sorted(single[0] + single[1]) == list(range(40))


def test_infinite_sampler_is_sharded() -> None:
    parts = [flat(w.epoch(w.shard(DataLoader(numbers(40), 4, sampler=Endless())), most=5)) for w in workers(2)]
    assert sorted(parts[0] + parts[1]) == list(range(40))
    with pytest.raises(TypeError):
        len(workers(1)[0].shard(DataLoader(numbers(40), 4, sampler=Endless())))


@settings(max_examples=examples(80), deadline=None)
@given(st.data())
def test_random_loaders_and_peeks_cover_every_sample(data: st.DataObject) -> None:
    count, size, world = data.draw(st.integers(1, 60)), data.draw(st.integers(1, 7)), data.draw(st.integers(1, 5))
    drop, seeds = data.draw(st.booleans()), data.draw(st.lists(st.integers(0, 9), min_size=world, max_size=world))
    shards_each_epoch, epochs, most = (
        data.draw(st.booleans()),
        data.draw(st.integers(1, 3)),
        data.draw(st.sampled_from([2, 1 << 30])),
    )
    sampler = data.draw(
        st.sampled_from([RandomSampler, SequentialSampler, lambda dataset: SubsetRandomSampler(range(len(dataset)))])
    )
    team, held = workers(world), []
    for w, seed in zip(team, seeds, strict=True):
        torch.manual_seed(seed)
        dataset = numbers(count)
        w.loader = DataLoader(dataset, size, sampler=sampler(dataset), drop_last=drop)  # type: ignore[attr-defined]
        if drop and len(w.loader) and not share_length(count, world, drop) // size:  # type: ignore[attr-defined]
            with pytest.raises(UsageError, match="less than one batch, which drop_last=True discards"):
                w.shard(w.loader)  # type: ignore[attr-defined]
            return
        w.batches = w.shard(w.loader)  # type: ignore[attr-defined]
    for _ in range(epochs):
        parts, steps = [], set()
        for w in team:
            peek = {s: data.draw(st.sampled_from(HOW)) for s in data.draw(st.sets(st.integers(-1, 4), max_size=2))}
            batches = w.shard(w.loader) if shards_each_epoch else w.batches  # type: ignore[attr-defined]

            def during(step: int, w: Worker = w, peek: dict[int, str] = peek, batches: Any = batches) -> None:
                if step in peek:
                    held.append(peek_at(w, batches, peek[step]))

            during(-1)
            given = w.epoch(batches, most, during)
            assert len(given) == min(most, len(batches))
            steps.add(len(given))
            parts.append(flat(given))
        assert len(steps) == 1, "all make the same number of steps"
        if most == 2:
            continue
        each = share_length(count, world, drop)
        kept = each // size * size if drop else each
        seen = [i for part in parts for i in part]
        assert [len(part) for part in parts] == [kept] * world
        assert len(seen) - len(set(seen)) <= max(0, each * world - count)
        if not drop:
            assert set(seen) == set(range(count))


@settings(deadline=None)
@given(st.integers(0, 50), st.integers(1, 9), st.booleans(), st.integers(1, 6))
def test_shares_have_equal_length_and_interleave(count: int, world: int, drop: bool, size: int) -> None:
    parts = [list(share(range(count), rank, world, drop)) for rank in range(world)]
    assert {len(p) for p in parts} == {share_length(count, world, drop)}
    whole = [item for group in zip(*parts, strict=True) for item in group]
    assert whole[:count] == list(range(len(whole)))[:count]
    assert not count or whole[count:] == [i % count for i in range(len(whole) - count)]
    assert len(list(batched(range(count), size, drop))) == batches_length(count, size, drop)


@pytest.mark.parametrize(("count", "world"), [(10, 4), (3, 8), (16, 4)])
@pytest.mark.parametrize("drop", [True, False])
def test_sharding_matches_distributed_sampler(count: int, world: int, drop: bool) -> None:
    for rank in range(world):
        theirs = DistributedSampler(range(count), world, rank, shuffle=False, drop_last=drop)  # type: ignore[arg-type]
        if not drop or count >= world:
            assert list(share(range(count), rank, world, drop)) == list(theirs)


def test_mixed_seeds_are_distinct_and_in_range() -> None:
    assert len({mix(a, b) for a in range(50) for b in range(50)}) == 2500
    assert all(0 <= mix(-(2**63), i) < 2**63 for i in range(100))


def test_common_rng_leaves_the_scripts_rng_unchanged() -> None:
    class Owner:
        def __init__(self) -> None:
            self.own = [torch.Generator(), np.random.RandomState(4)]

    owner = Owner()
    common, other = CommonRandom(1, [owner]), CommonRandom(1, [Owner()])
    before = torch.get_rng_state(), random.getstate()
    drawn = []
    for each, holder in ((common, owner), (other, None)):
        with each.drawing():
            drawn.append((torch.rand(2).tolist(), random.random(), np.random.rand()))
            if holder:
                holder.own[0].seed()  # type: ignore[union-attr]
    assert drawn[0] == drawn[1]
    assert torch.equal(before[0], torch.get_rng_state())
    assert before[1] == random.getstate()
    assert owner.own[0].initial_seed() == torch.Generator().initial_seed()  # type: ignore[union-attr]


def test_epoch_without_steps_is_repeated() -> None:
    steps = 0
    epochs = Epochs(lambda: steps)
    first = epochs.begin()
    epochs.end(first)
    again = epochs.begin()
    steps = 1
    assert (first.epoch, again.epoch, epochs.begin().epoch) == (0, 0, 1)


class Shuffled(IterableDataset[Any]):
    """A stream that is reshuffled on each iteration and split among a DataLoader's processes."""

    def __init__(self, count: int = 48) -> None:
        self.count = count

    def __iter__(self) -> Iterator[torch.Tensor]:
        info = get_worker_info()
        mine = torch.arange(self.count)[info.id :: info.num_workers] if info else torch.arange(self.count)
        yield from ((i,) for i in mine[torch.randperm(len(mine))])


@pytest.mark.parametrize(
    "method", [None, pytest.param("fork", marks=pytest.mark.slow), pytest.param("forkserver", marks=pytest.mark.sweep)]
)
def test_streams_are_sharded_by_batch(method: str | None) -> None:
    processes = {"num_workers": 2, "persistent_workers": True, "multiprocessing_context": method} if method else {}
    a, b = workers(2)
    data = [Shuffled(), Shuffled()]
    orders = set()
    for epoch in range(2):
        parts = []
        for w, stream in zip((a, b), data, strict=True):
            batches = w.shard(DataLoader(stream, 4, **processes))
            if w is a and epoch == 0:
                next(iter(batches))
            parts.append(flat(w.epoch(batches)))
        assert sorted(parts[0] + parts[1]) == list(range(48))
        orders.add(tuple(parts[0]))
    assert len(orders) == 2


class Batches:
    """An iterable of batches that is no DataLoader and has no length."""

    def __init__(self, count: int, unlike: int = 0) -> None:
        self.count, self.unlike = count, unlike

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for i in range(self.count):
            yield {"x": torch.full((2,), i + self.unlike), "text": ["a", "b"]}


def test_plain_iterables_are_sharded_by_batch() -> None:
    parts = [[int(b["x"][0]) for b in w.epoch(w.shard(Batches(7)))] for w in workers(2)]
    assert parts == [[0, 2, 4], [1, 3, 5]], "an uneven rest is dropped"
    parts = [w.epoch(w.shard([10, 11, 12, 13])) for w in workers(2)]
    assert parts == [[10, 12], [11, 13]]
    assert len(workers(2)[0].shard([1, 2, 3])) == 1


def test_differing_streams_warn_unless_presharded_is_set(caplog: pytest.LogCaptureFixture) -> None:
    def read(presharded: bool | None) -> list[list[int]]:
        parts = [w.epoch(w.shard(Batches(4, unlike=100 * w.rank), presharded)) for w in workers(2)]
        return [[int(batch["x"][0]) for batch in part] for part in parts]

    assert read(True) == [[0, 1, 2, 3], [100, 101, 102, 103]]
    assert read(False) == [[0, 2], [101, 103]]
    assert not caplog.text
    assert read(None) == [[0, 2], [101, 103]]
    [w.epoch(w.shard([np.full(2, w.rank)] * 2)) for w in workers(2)]
    assert caplog.text.count("starts with different batches on worker-1 and worker-0") == 2


class Augmented(torch.utils.data.IterableDataset[float]):
    """The numbers from 0 to 7, with noise from a generator that has no seed."""

    def __iter__(self) -> Iterator[float]:
        generator = np.random.default_rng()
        self.position = 0
        while self.position < 8:
            self.position += 1
            yield self.position - 1 + generator.random() / 2


@pytest.mark.parametrize("make", [Augmented, lambda: iter(Augmented()), lambda: DataLoader(Augmented(), None)])
def test_randomly_augmented_stream_is_sharded_with_a_warning(make: Any, caplog: pytest.LogCaptureFixture) -> None:
    parts = [[int(x) for x in w.epoch(w.shard(make()))] for w in workers(2)]
    assert parts == [[0, 2, 4, 6], [1, 3, 5, 7]]
    (warning,) = caplog.messages
    assert "starts with different batches on worker-1 and worker-0" in warning
    assert "presharded=False" in warning


def test_second_pass_over_an_iterator_is_rejected() -> None:
    (a,) = workers(1)
    batches = a.shard(iter([1, 2, 3]))
    assert a.epoch(batches) == [1, 2, 3]
    with pytest.raises(UsageError, match="an iterator, which can be read only once"):
        next(iter(batches))


def test_list_of_batches_is_read_in_each_epoch() -> None:
    (a,) = workers(1)
    batches = a.shard([1, 2, 3])
    assert [a.epoch(batches) for _ in range(2)] == [[1, 2, 3]] * 2


def test_loader_read_by_one_worker_does_not_shift_others() -> None:
    """The loader is sharded again in each epoch, and only worker 0 reads it."""
    each = workers(2)
    test, shuffled, held = loader(8), loader(12), [None, None]
    for _ in range(3):
        for w in each:
            held[w.rank] = w.shard(test)  # type: ignore[call-overload]
            if w.rank == 0:
                list(held[0])  # type: ignore[call-overload]
    assert len({w.shard(shuffled)._source.data_set.number for w in each}) == 1


def test_endless_loop_exits_when_the_training_is_over(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(datasets, "WARN_AFTER", 2)
    monkeypatch.setattr(datasets, "EXIT_AFTER", 5)
    (a,) = workers(1)
    batches = a.shard(loader())
    a.epoch(batches)
    monkeypatch.setattr(a.training, "is_over", lambda: True)
    assert [a.epoch(batches) for _ in range(4)] == [[]] * 4
    with pytest.raises(SystemExit) as ended:
        a.epoch(batches)
    assert ended.value.code == 0
    assert "end the script's loop when paceline.finished() is True" in caplog.text


def test_restartable_iterator_is_read_in_each_epoch() -> None:
    class Prefetched:
        def __iter__(self) -> "Prefetched":
            self.left = iter([1, 2, 3])
            return self

        def __next__(self) -> int:
            return next(self.left)

    (a,) = workers(1)
    batches = a.shard(Prefetched())
    assert [a.epoch(batches) for _ in range(2)] == [[1, 2, 3]] * 2


def test_fewer_batches_than_workers_are_refused() -> None:
    with pytest.raises(UsageError, match=r"fewer batches than there are workers \(3\)"):
        [w.epoch(w.shard(Batches(2))) for w in workers(3)]


def test_exhausted_stream_raises_a_clear_error() -> None:
    class Lines(IterableDataset[int]):
        def __init__(self) -> None:
            self.opened = iter(range(6))

        def __iter__(self) -> Iterator[int]:
            return self.opened

    held = [(w, DataLoader(Lines(), 1)) for w in workers(2)]
    assert [len(w.epoch(w.shard(lines))) for w, lines in held] == [3, 3]
    for w, lines in held:
        with pytest.raises(UsageError, match="make its __iter__ start from the beginning"):
            w.epoch(w.shard(lines))


def test_sharded_loader_is_not_sharded_again() -> None:
    (a,) = workers(1)
    batches = a.shard(loader())
    assert WorkerTraining.shard(None, batches) is batches  # type: ignore[arg-type]


def test_epochs_accepts_an_unsharded_loader(monkeypatch: pytest.MonkeyPatch) -> None:
    a = Script(0, {}, b"", ())
    monkeypatch.setattr(paceline, "_training", lambda: a)
    assert paceline.epochs(loader(), 3) == range(3)


def test_stop_iteration_after_resume_is_explained() -> None:
    resume = SimpleNamespace(snapshot=object(), is_before_position=False, follows_empty_epoch=True)
    training: Any = SimpleNamespace(backend=None, resume=resume, _has_read_data=True, needs_dry_runs=False)
    training.launch = SimpleNamespace(shares_gpu=False)
    assert "for x, y in batches" in str(WorkerTraining._explain(training, StopIteration()))
    resume.snapshot = None
    assert isinstance(WorkerTraining._explain(training, StopIteration()), StopIteration)


def test_unshardable_inputs_are_rejected_with_a_reason() -> None:
    (a,) = workers(1)
    with pytest.raises(UsageError, match="takes a DataLoader; create one for the TensorDataset"):
        a.shard(numbers(4))
    with pytest.raises(UsageError, match="takes a DataLoader or an iterable of batches, not int"):
        a.shard(5)
    with pytest.raises(UsageError, match="in_order=False"):
        a.shard(DataLoader(Shuffled(), 4, num_workers=2, in_order=False))


def test_data_pipes_are_rejected() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from torch.utils.data.datapipes.iter import IterableWrapper

        with pytest.raises(UsageError, match="cannot shard a torch data pipe"):
            workers(1)[0].shard(DataLoader(IterableWrapper(range(4)), 2))


class Longer(DistributedSampler[Any]):
    """A script's own subclass of DistributedSampler."""


@pytest.mark.parametrize("kind", [DistributedSampler, Longer])
def test_scripts_own_distributed_sampler_is_honoured(kind: type[DistributedSampler[Any]]) -> None:
    parts, plain = [], []
    for w in workers(2):
        sampler = kind(numbers(40), 2, w.rank, seed=5)
        data_loader = DataLoader(numbers(40), 4, sampler=sampler)
        batches = w.shard(data_loader)
        batches.sampler.set_epoch(3)
        parts.append(flat(w.epoch(batches)))
        plain.append(flat(list(data_loader)))
        assert len(batches) == 5
    assert parts == plain
    assert sorted(parts[0] + parts[1]) == list(range(40))


@pytest.mark.parametrize("batch", [True, False])
def test_distributed_sampler_with_wrong_rank_is_rejected(batch: bool) -> None:
    _, b = workers(2)
    sampler = DistributedSampler(numbers(40), 4, 0)
    data_loader = (
        DataLoader(numbers(40), batch_sampler=BatchSampler(sampler, 4, False))
        if batch
        else DataLoader(numbers(40), 4, sampler=sampler)
    )
    with pytest.raises(
        UsageError,
        match=r"DistributedSampler is for rank 0 of 4, but this is worker 1 of 2; pass it paceline.data_parallel_rank\(\)",
    ):
        b.shard(data_loader)


class Rows:
    """A map-style dataset like Hugging Face's: rows are dicts, fetched in bulk and formatted."""

    def __init__(self, count: int, tensors: bool = False) -> None:
        self.count, self.tensors, self.fetched = count, tensors, 0

    def with_format(self, kind: str) -> "Rows":
        return Rows(self.count, kind == "torch")

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {"x": torch.tensor(index) if self.tensors else index}

    def __getitems__(self, indices: list[int]) -> list[dict[str, Any]]:
        self.fetched += len(indices)
        return [self[i] for i in indices]


def test_hugging_face_style_dataset_reads_only_its_shard() -> None:
    seen = []
    for w in workers(2):
        data = Rows(40).with_format("torch")
        for batch in w.epoch(w.shard(DataLoader(data, 4, shuffle=True))):
            seen += batch["x"].tolist()
        assert data.fetched == 20, "only this worker's rows are read"
        assert w.training.samples == 20
    assert sorted(seen) == list(range(40))


def test_samples_are_counted_in_tokenizer_batches() -> None:
    """A tokenizer's BatchEncoding is a UserDict, not a dict."""
    (a,) = workers(1)
    rows = [{"input_ids": torch.zeros(7), "attention_mask": torch.ones(7)}] * 20
    loader = DataLoader(rows, 8, collate_fn=lambda given: UserDict(default_collate(given)))  # type: ignore[arg-type]
    for _ in a.epoch(a.shard(loader)):
        pass
    assert a.training.samples == 20


class Kept(DataLoader[Any]):
    """A loader of another class, with attributes of its own."""

    mark = "kept"


@pytest.mark.parametrize("kind", [DataLoader, Kept])
def test_sharded_loader_proxies_the_unchanged_original(kind: type[DataLoader[Any]]) -> None:
    a, _ = workers(2)
    original = kind(numbers(40), 4, shuffle=True, drop_last=True)
    before = dict(vars(original))
    batches = a.shard(original)
    a.epoch(batches)
    assert (batches.dataset, batches.sampler, batches.batch_size, batches.num_workers) == (
        original.dataset,
        original.sampler,
        4,
        0,
    )
    assert (len(batches), len(original), getattr(batches, "mark", None)) == (5, 10, getattr(original, "mark", None))
    assert vars(original) == before
    assert len(list(original)) == 10
    assert len(list(copy.copy(batches))) == 5
    with pytest.raises(AttributeError):
        getattr(batches, "nothing")  # noqa: B009


class Indices(Dataset[int]):
    def __len__(self) -> int:
        return 40

    def __getitem__(self, index: int) -> int:
        return index


@pytest.mark.slow
@pytest.mark.parametrize(("persistent", "method"), [(True, "forkserver"), (False, "fork")])
def test_prefetching_loader_processes_are_sharded(persistent: bool, method: str) -> None:
    processes = {"num_workers": 2, "persistent_workers": persistent, "multiprocessing_context": method}
    a, b = workers(2)
    both = {}
    for w in (a, b):
        both[w] = w.shard(DataLoader(Indices(), 4, shuffle=True, **processes))
    orders = set()
    for epoch in range(3):
        parts = []
        for w in (a, b):

            def during(step: int, w: Worker = w, epoch: int = epoch) -> None:
                if step == 2 and w is a and epoch == 1:
                    next(iter(both[w]))

            parts.append([int(i) for batch in w.epoch(both[w], during=during) for i in batch])
        assert sorted(parts[0] + parts[1]) == list(range(40))
        orders.add(tuple(parts[0]))
    assert len(orders) == 3


def rejected(worker: Worker, stale: bool) -> None:
    worker.step()
    worker.training.last = LastStep(1, 9, not stale, "stale" if stale else "")


def test_rejected_accumulated_step_repeats_all_its_batches() -> None:
    (a,) = workers(1)
    a.training.recomputes = True
    other = Worker(0, 1, {})
    other.training = a.training
    batches, also = a.shard(range(6)), other.shard(range(10, 16))
    given, share_delay, outcomes = [], [], [True, True, False, False, True, False]
    for number, (batch, more) in enumerate(zip(batches, also, strict=False)):
        given.append(batch)
        share_delay.append(more)
        if number % 2:
            rejected(a, outcomes[number // 2])
    assert given == [0, 1] * 3 + [2, 3] + [4, 5] * 2
    assert share_delay == [10 + i for i in given]


def test_batch_is_not_repeated_if_one_optimizer_accepted_it() -> None:
    (a,) = workers(1)
    a.training.recomputes = True
    given, outcomes = [], iter([(True, False), (False, False), (True, True), (False, True)])  # of two optimizers
    for batch in a.shard(range(3)):
        given.append(batch)
        for stale in next(outcomes):
            rejected(a, stale)
    assert given == [0, 1, 2, 2]


def test_batches_are_kept_only_until_their_step_is_accepted() -> None:
    (a,) = workers(1)
    for recomputes in (True, False):
        a.training.recomputes = recomputes
        alive: list[int] = []
        for batch in a.shard(Fresh(alive)):
            rejected(a, stale=False)
            assert batch.number >= 0
            assert sum(alive) <= 3


class Fresh:
    """A source of batches that records which of them are still alive."""

    def __init__(self, alive: list[int]) -> None:
        self.alive = alive

    def __iter__(self) -> Iterator[Any]:
        alive = self.alive
        alive[:] = [0] * 50

        class Batch:
            def __init__(self, number: int) -> None:
                self.number = number
                alive[number] = 1

            def __del__(self) -> None:
                alive[self.number] = 0

        return map(Batch, range(50))


def test_prefetching_loop_repeats_the_rejected_batch() -> None:
    (a,) = workers(1)
    a.training.recomputes = True
    counted, outcomes = [], iter([False, False, False, True, False, True, True, False])  # whether it was too late
    batches = iter(a.shard(range(8)))
    following = next(batches, None)
    while following is not None:
        batch, following = following, next(batches, None)
        is_stale = next(outcomes, False)
        rejected(a, is_stale)
        counted += [] if is_stale else [batch]
    assert sorted(counted) == list(range(8))
