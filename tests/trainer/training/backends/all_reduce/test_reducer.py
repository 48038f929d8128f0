"""Parameter hooks make all workers apply the mean gradient, however the script computes it."""

import copy
import io
import pickle
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.checkpoint import checkpoint

from paceline.training.backends.all_reduce.reducer import FAILED, OTHER_SETTINGS, Reducer
from paceline.training.backends.all_reduce.repair.group_recovery import GroupRecovery
from paceline.training.model.description import describe
from paceline_core.errors import PeerLost, UsageError
from tests.support.rings import Worker, by_one, seeded, together, weights
from tests.support.trainer.reducer import data

pytestmark = pytest.mark.slow

Make = Callable[[], tuple[nn.Module, torch.optim.Optimizer]]
STEPS = 6
ANY_SIZE = pytest.mark.sweep_except("copied")  # For tests whose subject is not how gradients travel.


@pytest.fixture(autouse=True, params=["copied", "streamed"])
def _size_of_gradients(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test again with the weight matrices counting as large."""
    if request.param == "streamed":
        monkeypatch.setattr("paceline.training.backends.all_reduce.bucket_policy.STREAMED_BYTES_PER_WORKER", 64)


class Net(nn.Module):
    """A model with alternating and unused layers, and loss methods that call or bypass `__call__`."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Sequential(nn.Linear(8, 40), nn.BatchNorm1d(40), nn.ReLU(), nn.Linear(40, 8))
        self.turns = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))
        self.never = nn.Linear(8, 8)
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, x: torch.Tensor, turn: int = 0) -> torch.Tensor:
        return self.turns[turn](self.inner(x)) * self.scale

    def loss(self, x: torch.Tensor, turn: int = 0) -> torch.Tensor:
        return self(x, turn).square().mean()

    def loss_past_forward(self, x: torch.Tensor, turn: int = 0) -> torch.Tensor:
        return self.forward(x, turn).square().mean()


def make(kind: type[torch.optim.Optimizer] = torch.optim.SGD, **options: Any) -> tuple[Net, torch.optim.Optimizer]:
    model = seeded(1, lambda: Net())
    return model, kind(model.parameters(), lr=0.1, **options)


def method(model: Any, rank: int, number: int) -> None:
    model.loss(data(rank, number)).backward()


def past_forward(model: Any, rank: int, number: int) -> None:
    model.loss_past_forward(data(rank, number)).backward()


def by_turns(model: Any, rank: int, number: int) -> None:
    model.loss(data(rank, number), turn=number % 3).backward()


def other_turns(model: Any, rank: int, number: int) -> None:
    model.loss(data(rank, number), turn=(number + rank) % 3).backward()


def one_worker_without(model: Any, rank: int, number: int) -> None:
    if rank != number % 2:
        model.loss(data(rank, number)).backward()


def several_passes(model: Any, rank: int, number: int) -> None:
    loss = model.loss(data(rank, number), turn=rank)
    loss.backward(retain_graph=True)
    (2 * loss).backward()
    model.loss(data(rank, number + 50), turn=2).backward()


def by_hand(model: Any, rank: int, number: int) -> None:
    loss = model.loss(data(rank, number))
    trained = [p for n, p in model.named_parameters() if not n.startswith(("never", "turns.1", "turns.2"))]
    for parameter, gradient in zip(trained, torch.autograd.grad(loss, trained), strict=True):
        parameter.grad = gradient


def double_backward(model: Any, rank: int, number: int) -> None:
    x = data(rank, number).requires_grad_()
    (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
    (model.loss(data(rank, number)) + slope.square().mean()).backward()


def checkpointed(reentrant: bool) -> Callable[[Any, int, int], None]:
    def step(model: Any, rank: int, number: int) -> None:
        x = data(rank, number).requires_grad_()
        hidden = checkpoint(model.turns[0], x, use_reentrant=reentrant)
        hidden = checkpoint(model.turns[rank % 2], hidden, use_reentrant=reentrant)
        model.turns[2](hidden).square().mean().backward()

    return step


def unfreezing(model: Any, rank: int, number: int) -> None:
    model.turns[0].requires_grad_(number >= 2)
    model.inner[0].requires_grad_(number % 2 == 0)
    method(model, rank, number)


CASES = [
    method,
    past_forward,
    by_turns,
    other_turns,
    one_worker_without,
    several_passes,
    by_hand,
    double_backward,
    checkpointed(True),
    checkpointed(False),
    unfreezing,
]
NAMES = [getattr(c, "__name__", "") for c in CASES]


def trained(worker: Worker, step: Callable[..., None], make: Make = make, **zero: bool) -> dict[str, torch.Tensor]:
    model, optimizer = make()
    if worker.rank:
        with torch.no_grad():
            for tensor in (*model.parameters(), *model.buffers()):
                tensor.zero_()  # worker 0's count
    worker.distribute(model, optimizer)
    for number in range(STEPS):
        optimizer.zero_grad(**zero)
        step(model, worker.rank, number)
        optimizer.step()
    return weights(model)


def assert_weights_match(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor], workers: int) -> None:
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        if workers == 2:  # a + b is b + a
            assert torch.equal(found[name], tensor), f"{name}: {(found[name] - tensor).abs().max()}"
        else:
            torch.testing.assert_close(found[name], tensor, rtol=1e-5, atol=1e-6, msg=name)


@pytest.mark.parametrize("workers", [2, pytest.param(3, marks=pytest.mark.sweep)])
@pytest.mark.parametrize("step", CASES, ids=NAMES)
def test_backward_variants_match_a_single_process(step: Callable[..., None], workers: int, tmp_path: Path) -> None:
    found = together(lambda worker: trained(worker, step), tmp_path, workers)
    expected = by_one(make, step, STEPS, workers)
    for each in found:
        assert_weights_match(each, found[0], 2)
    # means and a worker's own gradients add up in another order when there are several passes
    assert_weights_match(found[0], expected, 3 if step is several_passes else workers)


@pytest.mark.parametrize("overlap", [True, False])
def test_workers_agree_without_set_to_none(overlap: bool, tmp_path: Path) -> None:
    found = together(lambda w: trained(w, other_turns, set_to_none=False), tmp_path, overlap=overlap)
    assert all(torch.equal(found[0][name], found[1][name]) for name in found[0])
    expected = together(lambda w: trained(w, other_turns, set_to_none=False), tmp_path, bucket_mib=16)
    assert_weights_match(found[0], expected[0], 2)


def test_gradients_are_averaged_when_backward_returns(tmp_path: Path) -> None:
    def work(worker: Worker) -> list[list[torch.Tensor | None]]:
        model, optimizer = make()
        worker.distribute(model, optimizer)
        model.loss(data(worker.rank, 0), turn=worker.rank).backward()
        gradients = [p.grad for p in model.parameters()]
        return [[None if g is None else g.clone() for g in gradients], list(model.never.parameters())]

    first, second = (found for found, _ in together(work, tmp_path))
    assert [g is None for g in first] == [g is None for g in second]
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True) if a is not None)
    assert sum(g is None for g in first) == 4  # of the layers that nobody used


def test_no_sync_defers_the_reduction(tmp_path: Path) -> None:
    def work(worker: Worker, synced: bool) -> dict[str, torch.Tensor]:
        model, optimizer = make()
        pair = worker.distribute(model, optimizer)
        for number in range(STEPS):
            optimizer.zero_grad()
            with worker.no_sync():
                model.loss(data(worker.rank, number), turn=1).backward()
                assert pair.reducers[0].passes == number
                if not synced:
                    model.loss(data(worker.rank, number + 50)).backward()
            if synced:
                model.loss(data(worker.rank, number + 50)).backward()
            optimizer.step()
            assert pair.reducers[0].passes == number + 1
        return weights(model)

    def both(model: Any, rank: int, number: int) -> None:
        model.loss(data(rank, number), turn=1).backward()
        model.loss(data(rank, number + 50)).backward()

    expected = by_one(make, both, STEPS, 2)
    for synced in (True, False):
        found = together(lambda worker, synced=synced: work(worker, synced), tmp_path)
        assert_weights_match(found[0], expected, 2)
        assert_weights_match(found[1], expected, 2)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_half_precision_is_summed_in_float32(dtype: torch.dtype, tmp_path: Path) -> None:
    def work(worker: Worker) -> torch.Tensor:
        model = nn.Linear(4, 1, bias=False, dtype=dtype)
        worker.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
        model(torch.full((1, 4), [60000.0, 3.0, 60001.0][worker.rank], dtype=dtype)).sum().backward()
        return model.weight.grad

    each = [torch.tensor(v, dtype=dtype).to(torch.float64) for v in (60000.0, 3.0, 60001.0)]
    expected = (sum(each) / 3).to(torch.float32 if dtype != torch.float64 else dtype).to(dtype)
    for gradient in together(work, tmp_path, workers=3):
        assert gradient.dtype is dtype
        torch.testing.assert_close(gradient, expected.expand(1, 4), rtol=0 if dtype != torch.float64 else 1e-15, atol=0)


def test_gradient_assigned_after_reduction_is_refused(tmp_path: Path) -> None:
    def work(worker: Worker) -> None:
        model, optimizer = make()
        worker.distribute(model, optimizer)
        model.loss(data(worker.rank, 0)).backward()
        model.never.weight.grad = torch.ones(8, 8)
        with pytest.raises(UsageError, match=r"never\.weight was given a gradient after"):
            optimizer.step()

    together(work, tmp_path)


@pytest.mark.parametrize("called", [True, False])
def test_reentrant_checkpoints_reduce_once_per_step(called: bool, tmp_path: Path) -> None:
    class Checkpointed(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            for layer in (*self.layers, self.layers[0]):
                x = checkpoint(layer, x, use_reentrant=True)
            return x

    def step(model: nn.Module, rank: int, number: int) -> None:
        x = data(rank, number).requires_grad_()
        (model(x) if called else model.forward(x)).square().mean().backward()

    def make() -> tuple[nn.Module, torch.optim.Optimizer]:
        model = seeded(8, Checkpointed)
        return model, torch.optim.SGD(model.parameters(), lr=0.1)

    def work(worker: Worker) -> dict[str, torch.Tensor]:
        model, optimizer = make()
        reducer = worker.distribute(model, optimizer).reducers[0]
        for number in range(STEPS):
            optimizer.zero_grad()
            step(model, worker.rank, number)
            assert reducer.passes == number + called  # forward's output tells that the outer pass begins
            optimizer.step()
            assert reducer.passes == number + 1
        return weights(model)

    for found in together(work, tmp_path):
        assert_weights_match(found, by_one(make, step, STEPS, 2), 2)


class Embedded(nn.Module):
    def __init__(self, sparse: bool) -> None:
        super().__init__()
        self.words = nn.Embedding(20, 6, sparse=sparse)
        self.bag = nn.EmbeddingBag(20, 6, sparse=sparse)
        self.head = nn.Linear(6, 1)

    def forward(self, rank: int, number: int) -> torch.Tensor:
        x = torch.randint(0, 20, (3,), generator=torch.Generator().manual_seed(7 * rank + number))
        hidden = self.words(x)
        return self.head(hidden + self.bag(x[None])) if rank != number % 3 else self.head(hidden)


def test_sparse_gradients(tmp_path: Path) -> None:
    def make(sparse: bool = True) -> tuple[nn.Module, torch.optim.Optimizer]:
        model = seeded(2, lambda: Embedded(sparse))
        return model, torch.optim.SGD(model.parameters(), lr=0.1)

    def step(model: nn.Module, rank: int, number: int) -> None:
        model(rank, number).square().mean().backward()

    found = together(lambda worker: trained(worker, step, make), tmp_path)
    expected = by_one(lambda: make(sparse=False), step, STEPS, 2)
    assert_weights_match(found[1], found[0], 2)
    for name, tensor in expected.items():
        torch.testing.assert_close(found[0][name], tensor, msg=name)


def test_unexpected_sparse_gradient_is_refused_by_name(tmp_path: Path) -> None:
    def work(worker: Worker) -> None:
        table = nn.Parameter(torch.ones(9, 2))
        model = nn.Linear(2, 2)
        model.table = table
        worker.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
        with pytest.raises(UsageError, match="the gradient of table is sparse"):
            nn.functional.embedding(torch.tensor([1]), table, sparse=True).sum().backward()

    together(work, tmp_path)


class Buffered(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 4)
        self.norm = nn.BatchNorm1d(4)
        self.register_buffer("running", torch.zeros(8))
        self.register_buffer("flag", torch.tensor(False))
        self.register_buffer("mask", torch.zeros(200, 200))
        self.register_buffer("wide", torch.zeros(200, 200))
        self.register_buffer("length", torch.zeros(3))

    def forward(self, x: torch.Tensor, number: int, rank: int) -> torch.Tensor:
        self.running = 0.5 * self.running + x.mean(0)  # another tensor in its place
        self.flag = torch.tensor(bool(rank))
        self.length = torch.zeros(3 + rank + number)  # of no fixed shape: each keeps its own
        if number == 3:
            self.wide.add_(x.sum())
        if not hasattr(self, "late"):
            self.register_buffer("late", torch.zeros(2))
        self.late += x.mean()
        return self.norm(self.layer(x))


@ANY_SIZE
def test_complex_parameter_is_refused_with_advice() -> None:
    model = nn.ParameterDict({"w": nn.Parameter(torch.ones(2, dtype=torch.complex64))})
    with pytest.raises(UsageError, match=r"w has dtype complex64.*torch\.view_as_real"):
        describe(model, torch.optim.SGD(model.parameters()))


@ANY_SIZE
def test_buffers_are_broadcast_from_rank_0(tmp_path: Path) -> None:
    sent: list[int] = []

    def work(worker: Worker) -> dict[str, torch.Tensor]:
        model = seeded(3, lambda: Buffered())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        pair = worker.distribute(model, optimizer)
        send = pair.buffers._send
        pair.buffers._send = lambda packed: (sent.append(len(packed.flat)), send(packed))[1]
        for number in range(STEPS):
            optimizer.zero_grad()
            model(data(worker.rank, number), number, worker.rank).square().mean().backward()
            optimizer.step()
        return weights(model)

    found = together(work, tmp_path)
    for name in found[0].keys() - {"length"}:
        assert torch.equal(found[0][name], found[1][name]), name
    assert found[0]["wide"].any()
    assert not found[0]["flag"]
    assert [len(f["length"]) for f in found] == [3 + 5, 4 + 5]
    large = [size for size in sent if size > 64 * 1024]
    assert large == [200 * 200 * 4] * 2  # `wide` once on each worker, and `mask` never


def test_two_models_and_optimizers_stay_in_sync(tmp_path: Path) -> None:
    """In a GAN, the discriminator's gradients from the generator's pass are discarded."""

    def play(models: Any, optimizers: Any, rank: int, number: int) -> None:
        generator, critic = models
        optimizers[1].zero_grad()
        (critic(data(rank, number)).mean() - critic(generator(data(rank, number)).detach()).mean()).backward()
        optimizers[1].step()
        optimizers[0].zero_grad()
        critic(generator(data(rank, number + 9))).mean().backward()
        optimizers[0].step()

    def work(worker: Worker) -> list[dict[str, torch.Tensor]]:
        models = seeded(worker.rank, lambda: (nn.Sequential(nn.Linear(8, 8), nn.Tanh()), nn.Linear(8, 1)))
        optimizers = [torch.optim.SGD(m.parameters(), lr=0.1) for m in models]
        for model, optimizer in zip(models, optimizers, strict=True):
            worker.distribute(model, optimizer)
        for number in range(STEPS):
            play(models, optimizers, worker.rank, number)
        assert worker.updates == 2 * STEPS
        return [weights(m) for m in models]

    first, second = together(work, tmp_path)
    for a, b in zip(first, second, strict=True):
        assert_weights_match(a, b, 2)


def test_parameter_in_two_optimizers_is_reduced_once(tmp_path: Path) -> None:
    def work(worker: Worker) -> list[torch.Tensor]:
        model = seeded(4, lambda: nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)))
        optimizers = [
            torch.optim.SGD(model.parameters(), lr=0.1),
            torch.optim.SGD([*model[1].parameters()], lr=0.01),
        ]
        passes = []
        for optimizer in optimizers:
            worker.distribute(model, optimizer)
        for number in range(STEPS):
            model.zero_grad()
            model(data(worker.rank, number)).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
            passes.append(worker.pairs[0].reducers[0].passes)
        assert passes == [*range(1, STEPS + 1)]
        return [p.detach() for p in model.parameters()]

    first, second = together(work, tmp_path)
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def test_added_parameter_group_stays_in_sync(tmp_path: Path) -> None:
    def work(worker: Worker) -> list[torch.Tensor]:
        model = seeded(worker.rank, lambda: nn.ModuleList([nn.Linear(8, 8), nn.Linear(8, 8)]))
        optimizer = torch.optim.SGD(model[0].parameters(), lr=0.1)
        late = nn.Parameter(torch.full((8,), float(worker.rank)))  # no part of the model
        worker.distribute(model, optimizer)
        with torch.no_grad():
            model[1].weight.add_(worker.rank)
        for number in range(STEPS):
            if number == 2:
                optimizer.add_param_group({"params": [*model[1].parameters(), late], "lr": 0.05})
            optimizer.zero_grad()
            (model[1](model[0](data(worker.rank, number))) * late).square().mean().backward()
            optimizer.step()
        assert worker.pairs[0].names == ["0.weight", "0.bias", "1.weight", "1.bias", "optimizer.4"]
        return [*(p.detach() for p in model.parameters()), late.detach()]

    first, second = together(work, tmp_path)
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
    assert not torch.equal(first[-1], torch.zeros(8))


def test_max_norm_clips_the_mean_gradient(tmp_path: Path) -> None:
    def limited(model: Any, rank: int, number: int) -> None:
        (100 * model.loss(data(rank, number))).backward()

    class Clipping(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.3)
            return super().step(closure)

    found = together(lambda worker: trained(worker, limited), tmp_path, maxNorm=0.3)
    expected = by_one(lambda: make(Clipping), limited, STEPS, 2)
    assert_weights_match(found[0], expected, 2)
    assert_weights_match(found[1], expected, 2)


@ANY_SIZE
def test_super_step_call_counts_as_one_update(tmp_path: Path) -> None:
    """torch runs the step hooks for both classes once the base class has been instantiated."""

    class Clipping(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.3)
            return super().step(closure)

    def work(worker: Worker) -> dict[str, torch.Tensor]:
        make()
        found = trained(worker, by_turns, lambda: make(Clipping))
        assert (worker.updates, worker.pairs[0].reducers[0].passes) == (STEPS, STEPS)
        return found

    for found in together(work, tmp_path):
        assert_weights_match(found, by_one(lambda: make(Clipping), by_turns, STEPS, 2), 2)


def test_gradient_scaler_sees_an_overflow_of_any_worker(tmp_path: Path) -> None:
    def work(worker: Worker) -> tuple[float, list[torch.Tensor]]:
        model, optimizer = make()
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=2)
        worker.distribute(model, optimizer)
        for number in range(STEPS):
            optimizer.zero_grad()
            loss = model.loss(data(worker.rank, number))
            scaler.scale(loss * (float("inf") if (worker.rank, number) == (1, 3) else 1.0)).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
        return scaler.get_scale(), [p.detach() for p in model.parameters()]

    (scale, first), (other, second) = together(work, tmp_path)
    assert scale == other
    assert all(p.isfinite().all() for p in first)
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


@pytest.mark.parametrize(
    ("rates", "differs_at"),
    [
        ([lambda step: 0.1 / (1 + step), lambda step: torch.tensor(0.1 / (1 + step), dtype=torch.float64)], None),
        ([lambda step: 0.1, lambda step: 0.1 if step < 3 else 0.05], 3),
        ([lambda step: 0.1, lambda step: 0.2, lambda step: 0.3], 0),
    ],
)
def test_diverged_learning_rate_is_caught_before_update(
    rates: list[Callable[[int], Any]], differs_at: int | None, tmp_path: Path
) -> None:
    def work(worker: Worker) -> tuple[int, str] | None:
        model, optimizer = make()
        pair = worker.distribute(model, optimizer)
        recovery = GroupRecovery(pair, worker.group)
        pair.reducers[0].keep()
        recovery.compare_settings(0)
        worker.group.settings_checksum = recovery.settings_checksum
        for number in range(STEPS):
            optimizer.param_groups[0]["lr"] = rates[worker.rank](number)
            optimizer.zero_grad()
            try:
                by_turns(model, worker.rank, number)
            except PeerLost as error:
                return number, str(error)
            optimizer.step()
        return None

    expected = None if differs_at is None else (differs_at, OTHER_SETTINGS)
    assert together(work, tmp_path, workers=len(rates)) == [expected] * len(rates)


def test_replacement_reduces_an_unfrozen_layer(tmp_path: Path) -> None:
    """The replacement starts with the layer frozen, and unfreezes it only when its script reaches that step."""

    def passes(worker: Worker, numbers: range, joins: Callable[[Reducer], None]) -> tuple[Reducer, nn.Module]:
        model, optimizer = make()
        model.turns[0].requires_grad_(False)
        reducer = worker.distribute(model, optimizer).reducers[0]
        reducer.keep()
        joins(reducer)
        for number in numbers:
            model.turns[0].requires_grad_(number > 0)
            optimizer.zero_grad()
            method(model, 0, number)
        return reducer, model

    def work(worker: Worker) -> None:
        reducer, model = passes(worker, range(2), lambda _: None)
        _, other = passes(worker, range(2), lambda joiner: joiner.continue_from(0, 2, reducer.means()))
        for own, taken in zip(model.parameters(), other.parameters(), strict=True):
            assert (own.grad is None and taken.grad is None) or torch.equal(own.grad, taken.grad)
        sent, summed = list[int](), worker.group.sum
        worker.group.sum = lambda tensor: (sent.append(len(tensor)), summed(tensor))[1]
        passes(worker, range(2, 3), lambda joiner: joiner.continue_from(2, 2, None))
        assert sent == [len(each) for each in reducer.means()]

    together(work, tmp_path, workers=1)


@ANY_SIZE
def test_diverged_grad_scaler_scale_is_caught(tmp_path: Path) -> None:
    def work(worker: Worker) -> str:
        model, optimizer = make()
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=3 + worker.rank)
        pair = worker.distribute(model, optimizer)
        recovery = GroupRecovery(pair, worker.group)
        pair.reducers[0].keep()
        recovery.compare_settings(0)
        worker.group.settings_checksum = recovery.settings_checksum
        for number in range(3 + 1):  # with the last the scales differ
            scaler.scale(model.loss(data(worker.rank, number))).backward()
            scaler.step(optimizer)
            scaler.update()
        with pytest.raises(PeerLost) as raised:
            scaler.scale(model.loss(data(worker.rank, 0))).backward()
        return str(raised.value)

    assert together(work, tmp_path) == [OTHER_SETTINGS] * 2


@pytest.mark.filterwarnings("ignore:Converting a tensor with requires_grad")  # PyTorch 2.8's LBFGS does that itself.
@pytest.mark.parametrize("search", [None, "strong_wolfe"])
def test_lbfgs_sees_the_mean_loss(search: str | None, tmp_path: Path) -> None:
    def work(worker: Worker) -> list[torch.Tensor]:
        model = seeded(5, lambda: nn.Linear(8, 3))
        optimizer = torch.optim.LBFGS(model.parameters(), max_iter=5, line_search_fn=search)
        worker.distribute(model, optimizer)
        x = data(worker.rank, 0)

        def closure() -> torch.Tensor:
            optimizer.zero_grad()
            loss = (model(x) - x[:, :3] * (1 + worker.rank)).square().mean()
            loss.backward()
            return loss

        for _ in range(4):
            optimizer.step(closure)
        return [p.detach() for p in model.parameters()]

    def alone() -> list[torch.Tensor]:
        model = seeded(5, lambda: nn.Linear(8, 3))
        optimizer = torch.optim.LBFGS(model.parameters(), max_iter=5, line_search_fn=search)

        def closure() -> torch.Tensor:
            optimizer.zero_grad()
            losses = [(model(data(r, 0)) - data(r, 0)[:, :3] * (1 + r)).square().mean() for r in (0, 1)]
            loss = sum(losses) / 2
            loss.backward()
            return loss

        for _ in range(4):
            optimizer.step(closure)
        return [p.detach() for p in model.parameters()]

    first, second = together(work, tmp_path)
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
    for a, b in zip(first, alone(), strict=True):
        torch.testing.assert_close(a, b, rtol=1e-3, atol=1e-4)


@ANY_SIZE
def test_step_with_closure_matches_a_single_process(tmp_path: Path) -> None:
    def work(worker: Worker) -> tuple[dict[str, torch.Tensor], list[float]]:
        model, optimizer = make()
        worker.distribute(model, optimizer)
        losses = []
        for number in range(STEPS):

            def closure(number: int = number) -> torch.Tensor:
                optimizer.zero_grad()
                loss = model.loss(data(worker.rank, number))
                loss.backward()
                return loss.detach()

            losses.append(float(optimizer.step(closure)))
        return weights(model), losses

    (first, losses), (second, others) = together(work, tmp_path)
    expected = by_one(make, method, STEPS, 2)
    assert_weights_match(first, expected, 2)
    assert_weights_match(second, expected, 2)
    assert losses != others  # of SGD each sees its own


@ANY_SIZE
def test_distributed_model_copies_and_pickles_cleanly(tmp_path: Path) -> None:
    def work(worker: Worker) -> None:
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        calls: list[str] = []
        early = model.register_forward_hook(lambda *_: calls.append("hook"))
        plain = copy.deepcopy(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        assert isinstance(model, nn.Sequential)
        assert len(model) == 2
        for twin in (copy.deepcopy(model), AveragedModel(model).module):
            assert {type(h) for h in twin._forward_hooks.values()} == {type(lambda: 0)}
            assert not twin._forward_pre_hooks
            assert type(twin._forward_hooks) is type(plain._forward_hooks)
            twin(data(0, 0)).sum().backward()
        assert worker.pairs[0].reducers[0].passes == 0
        early.remove()
        calls.clear()
        model(data(0, 0))
        assert calls == []
        stored = io.BytesIO()
        torch.save(model, stored)
        assert b"paceline" not in stored.getvalue()
        assert b"paceline" not in pickle.dumps(model)
        assert type(pickle.loads(pickle.dumps(model))) is nn.Sequential

    together(work, tmp_path, workers=1)


class Layers(nn.Sequential):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x)


@pytest.mark.parametrize("before", [True, False])
@pytest.mark.parametrize("kind", [nn.Sequential, Layers])
@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
@pytest.mark.sweep_except("copied-eager-Sequential-False", "streamed-aot_eager-Layers-True")
def test_compiled_models(before: bool, kind: type[nn.Module], backend: str, tmp_path: Path) -> None:
    def build() -> tuple[Any, torch.optim.Optimizer]:
        model = seeded(6, lambda: kind(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8)))
        return model, torch.optim.SGD(model.parameters(), lr=0.1)

    def train(model: Any, optimizer: torch.optim.Optimizer) -> None:
        for _ in range(STEPS):
            optimizer.zero_grad()
            model(torch.ones(2, 8)).square().mean().backward()
            optimizer.step()

    def work(worker: Worker) -> dict[str, torch.Tensor]:
        model, optimizer = build()
        compiled = torch.compile(model, backend=backend, fullgraph=True)
        worker.distribute(compiled if before else model, optimizer)
        worker.clock.end_step()
        train(compiled, optimizer)
        phases = worker.clock.end_step().phases().keys()
        # of a module of torch's own, torch traces the hooks that were there before, where nothing can be measured
        assert (kind is nn.Sequential and not before) or phases >= {"forward", "backward", "wait"}
        return weights(model)

    torch._dynamo.reset()
    (found,) = together(work, tmp_path, workers=1)
    model, optimizer = build()
    train(model, optimizer)
    for name, tensor in weights(model).items():
        torch.testing.assert_close(found[name], tensor)


class Cached(nn.Module):
    """A model whose only buffer has the length of its latest batch."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 4)
        self.register_buffer("seen", torch.zeros(1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen = x.detach().mean(1)
        return self.layer(x)


@ANY_SIZE
def test_only_buffer_may_change_shape(tmp_path: Path) -> None:
    def work(worker: Worker) -> torch.Tensor:
        model = Cached()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        for number in range(STEPS):
            optimizer.zero_grad()
            model(data(worker.rank, number)).square().mean().backward()
            optimizer.step()
        return model.layer.weight.detach()

    first, second = together(work, tmp_path)
    assert torch.equal(first, second)


def fail(_: torch.Tensor) -> None:
    raise RuntimeError("out of memory")


def clipped(worker: Worker, fails_in: int | None) -> dict[str, torch.Tensor]:
    """Train with clipping, and retry after a backward pass runs out of memory in step `fails_in`."""
    model, optimizer = make()
    worker.distribute(model, optimizer)
    for number in range(STEPS):
        if number == fails_in:
            hook = model.inner[0].weight.register_hook(fail)
            with pytest.raises(RuntimeError, match="out of memory"):
                model.loss(data(worker.rank, number + 50)).backward()
            hook.remove()
        optimizer.zero_grad()
        model.loss(data(worker.rank, number)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
    return {name: tensor for name, tensor in weights(model).items() if "inner.1" not in name}  # which has seen more


@pytest.mark.parametrize(("fails_in", "overlap"), [(0, True), (3, False)])
def test_backward_failing_on_all_workers_is_retried(fails_in: int, overlap: bool, tmp_path: Path) -> None:
    expected = together(lambda worker: clipped(worker, None), tmp_path, overlap=overlap)
    found = together(lambda worker: clipped(worker, fails_in), tmp_path, overlap=overlap)
    for each in found:
        assert_weights_match(each, expected[0], 2)


def test_partly_reduced_failed_backward_is_an_error(tmp_path: Path) -> None:
    def work(worker: Worker) -> None:
        model = nn.Sequential(nn.Linear(8, 64), nn.Linear(64, 8))
        worker.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
        model(data(worker.rank, 0)).sum().backward()  # the first pass sends nothing early
        hook = model[0].weight.register_hook(fail)
        with pytest.raises(RuntimeError, match="out of memory"):
            model(data(worker.rank, 1)).sum().backward()
        hook.remove()
        with pytest.raises(UsageError, match=re.escape(FAILED)):
            model(data(worker.rank, 2)).sum().backward()

    together(work, tmp_path)
