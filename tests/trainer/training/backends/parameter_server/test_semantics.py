"""One worker with one server matches plain torch for dtypes, accumulation, clipping, closures and hooks."""

from collections.abc import Callable

import pytest
import torch
from torch import nn

from paceline.training.backends.parameter_server.client.gradient_buckets import GradientBuckets
from paceline.training.backends.parameter_server.client.session import ServerSession
from paceline.training.model.description import describe
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import Served, launch
from tests.support.sessions import new_session

pytestmark = pytest.mark.slow

STEPS = 6
Step = Callable[[nn.Module, torch.optim.Optimizer, int], None]


def plain(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    optimizer.zero_grad()
    model(batch(model, step)).square().mean().backward()
    optimizer.step()


def accumulated(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    optimizer.zero_grad()
    for part in range(3):
        model(batch(model, 3 * step + part)).square().mean().backward()
    optimizer.step()


def clipped(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    optimizer.zero_grad()
    model(batch(model, step)).square().mean().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()


def with_closure(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss = model(batch(model, step)).square().mean()
        loss.backward()
        return loss

    assert optimizer.step(closure) is not None


def replaced(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    optimizer.zero_grad()
    model(batch(model, step)).square().mean().backward()
    for parameter in model.parameters():
        parameter.grad = parameter.grad * 0.5
    optimizer.step()


def batch(model: nn.Module, step: int) -> torch.Tensor:
    first = next(model.parameters())
    return torch.randn(8, 1, 6, 6, generator=torch.Generator().manual_seed(step)).to(first.dtype)


def network(dtype: torch.dtype, channels_last: bool = False) -> nn.Module:
    torch.manual_seed(2)
    model = nn.Sequential(nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.Conv2d(8, 4, 3), nn.Flatten(), nn.Linear(16, 3))
    model = model.to(dtype)
    return model.to(memory_format=torch.channels_last) if channels_last else model


def distributed(model: nn.Module, optimizer: torch.optim.Optimizer, use: Step) -> ServerSession:
    server = Served()
    try:
        worker = launch(Role.WORKER, server.address)
        session = new_session(worker)
        session.add(model, optimizer)
        for step in range(STEPS):
            use(model, optimizer, step)
        session.leave()
    finally:
        server.stop()
    return session


@pytest.mark.parametrize("use", [plain, accumulated, clipped, with_closure, replaced])
@pytest.mark.parametrize(
    "kind", [torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.Adagrad, torch.optim.RMSprop]
)
def test_step_matches_plain_torch(use: Step, kind: type[torch.optim.Optimizer]) -> None:
    ours, theirs = network(torch.float32), network(torch.float32)
    distributed(ours, kind(ours.parameters(), lr=0.01), use)
    optimizer = kind(theirs.parameters(), lr=0.01)
    for step in range(STEPS):
        use(theirs, optimizer, step)
    for name, tensor in theirs.state_dict().items():
        assert torch.equal(ours.state_dict()[name], tensor), name


@pytest.mark.parametrize(
    ("dtype", "channels_last"), [(torch.bfloat16, False), (torch.float64, False), (torch.float32, True)]
)
def test_other_dtypes_and_layouts_match_plain_torch(dtype: torch.dtype, channels_last: bool) -> None:
    ours, theirs = network(dtype, channels_last), network(dtype, channels_last)
    distributed(ours, torch.optim.SGD(ours.parameters(), lr=0.01, momentum=0.9), plain)
    optimizer = torch.optim.SGD(theirs.parameters(), lr=0.01, momentum=0.9)
    for step in range(STEPS):
        plain(theirs, optimizer, step)
    for name, tensor in theirs.state_dict().items():
        assert torch.equal(ours.state_dict()[name], tensor), name


def test_optimizer_keeps_type_hooks_and_scheduler() -> None:
    model = network(torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    calls: list[str] = []
    optimizer.register_step_pre_hook(lambda *_: calls.append("before"))
    optimizer.register_step_post_hook(lambda *_: calls.append("after"))

    def use(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        plain(model, optimizer, step)
        schedule.step()

    distributed(model, optimizer, use)
    assert isinstance(optimizer, torch.optim.AdamW)
    assert calls == ["before", "after"] * STEPS
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01 * 0.1**3)


def test_sparse_gradient_of_another_parameter_is_refused() -> None:
    model = nn.Embedding(10, 4)

    def use(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        nn.functional.embedding(torch.tensor([1, 2]), model.weight, sparse=True).sum().backward()
        optimizer.step()

    with pytest.raises(UsageError, match="is sparse, but it is not the weight of an Embedding"):
        distributed(model, torch.optim.SGD(model.parameters(), lr=0.1), use)


@pytest.mark.parametrize("clips", [False, True])
def test_unscaling_is_not_mistaken_for_clipping(caplog, clips):
    parameter = nn.Parameter(torch.ones(4))
    optimizer = torch.optim.SGD([parameter])
    signature = describe(nn.ParameterList([parameter]), optimizer)
    plan = signature.plan(1, 1024)
    buckets = GradientBuckets([parameter], signature, plan, lambda *_: None, lambda _: None, True, True, bool, True)
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(parameter.sum()).backward()
    scaler.unscale_(optimizer)
    if clips:
        nn.utils.clip_grad_norm_(parameter, 0.1)
    buckets.finish(was_unscaled=True)
    assert ("clips its own" in caplog.text) == clips


@pytest.mark.parametrize("frozen", [False, True])
def test_frozen_parameters_in_optimizer_cause_warning(caplog: pytest.LogCaptureFixture, frozen: bool) -> None:
    """This happens when a LoRA script passes all parameters to the optimizer."""
    model = nn.Sequential(nn.Linear(1000, 1000), nn.Linear(1000, 10))
    model[0].requires_grad_(not frozen)
    distributed(model, torch.optim.AdamW(model.parameters()), lambda *_: None)
    assert ("4 of the 4 MB of the optimizer's parameters are frozen" in caplog.text) == frozen
