"""Mixed precision, clipping and several optimizers on parameter servers match a single process."""

import logging
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline.diagnosis.probe.step_record import StepRecords
from paceline.training.backends.parameter_server.server.shard import Push, Shard
from paceline.training.model import optimizers
from paceline.training.model.signature import Signature, TensorInfo
from paceline_core.errors import UsageError
from tests.support import own_optimizer
from tests.support.together import Worker, saved, together
from tests.support.trainer.between_steps import network, seeded

pytestmark = pytest.mark.slow

STEPS = 12
WORKERS = 2


def batch(step: int, rank: int) -> torch.Tensor:
    return torch.randn(8, 20, generator=torch.Generator().manual_seed(10 * step + rank))


def amp(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: list[torch.Tensor],
    scaler: Any,
    unscale: bool,
    bad: bool,
) -> None:
    """Make one GradScaler step on the mean loss of the batches, which overflows if `bad` is set."""
    optimizer.zero_grad()
    losses = [model(x).square().mean() for x in batches]
    loss = sum(losses) / len(losses)
    scaler.scale(loss * (float("inf") if bad else 1.0)).backward()
    if unscale:
        scaler.unscale_(optimizer)
    scaler.step(optimizer)
    scaler.update()


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("unscale", [False, True])
@pytest.mark.parametrize("fused", [False, True])
def test_grad_scaler_matches_single_process(tmp_path: Path, fused: bool, unscale: bool, overlap: bool) -> None:
    def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.Adam(model.parameters(), lr=0.01, fused=fused)

    def script(worker: Worker) -> tuple[dict[str, torch.Tensor], float]:
        model = network()
        optimizer = optimizer_of(model)
        worker.distribute(model, optimizer)
        worker.session.exchanges[0].gradients.overlap = overlap
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**16, growth_interval=4)
        for step in range(STEPS):
            amp(model, optimizer, [batch(step, worker.rank)], scaler, unscale, bad=step == 5 and worker.rank == 1)
        return model.state_dict(), scaler.get_scale()

    found = together(script, tmp_path, WORKERS, shards=2)
    model = network()
    optimizer, scaler = optimizer_of(model), torch.amp.GradScaler("cpu", init_scale=2.0**16, growth_interval=4)
    for step in range(STEPS):
        amp(model, optimizer, [batch(step, rank) for rank in range(WORKERS)], scaler, unscale, bad=step == 5)
    for weights, scale in found:
        assert scale == scaler.get_scale()
        for name, tensor in model.state_dict().items():
            torch.testing.assert_close(weights[name], tensor, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("shards", [1, 3])
def test_max_norm_clips_mean_gradient(tmp_path: Path, shards: int) -> None:
    def script(worker: Worker) -> dict[str, torch.Tensor]:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        worker.distribute(model, optimizer)
        for step in range(STEPS):
            optimizer.zero_grad()
            model(batch(step, worker.rank)).square().mean().backward()
            optimizer.step()
        return model.state_dict()

    found = together(script, tmp_path, WORKERS, shards=shards, gradients={"maxNorm": 0.05})[1]
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        optimizer.zero_grad()
        losses = [model(batch(step, rank)).square().mean() for rank in range(WORKERS)]
        (sum(losses) / WORKERS).backward()  # type: ignore[union-attr]
        assert nn.utils.clip_grad_norm_(model.parameters(), 0.05) > 0.05
        optimizer.step()
    for name, tensor in model.state_dict().items():
        torch.testing.assert_close(found[name], tensor, rtol=1e-5, atol=1e-6)


def test_clipping_by_hand_warns_once_per_worker(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def script(worker: Worker) -> None:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        worker.session.exchanges[0].gradients.overlap = worker.rank == 0
        for step in range(4):
            optimizer.zero_grad()
            model(batch(step, worker.rank)).square().mean().backward()
            next(model.parameters()).grad.clamp_(-0.01, 0.01)
            optimizer.step()

    with caplog.at_level(logging.WARNING, "paceline"):
        together(script, tmp_path, WORKERS)
    assert sum("gradients.maxNorm" in r.message for r in caplog.records) == WORKERS


@pytest.mark.parametrize("clips", [False, True])
def test_gradient_accumulation_warns_only_with_clipping(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, clips: bool
) -> None:
    def script(worker: Worker) -> None:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        for step in range(4):
            optimizer.zero_grad()
            for part in range(3):
                model(batch(step, part)).square().mean().backward()
            if clips:
                next(model.parameters()).grad.clamp_(-0.01, 0.01)
            optimizer.step()

    with caplog.at_level(logging.WARNING, "paceline"):
        together(script, tmp_path, WORKERS)
    assert sum("gradients.maxNorm" in r.message for r in caplog.records) == len(caplog.records) == clips * WORKERS


@pytest.mark.parametrize(("dtype", "value", "workers"), [(torch.float16, 20_000.0, 4), (torch.bfloat16, 1.0, 512)])
def test_half_precision_gradients_are_summed_in_float32(dtype: torch.dtype, value: float, workers: int) -> None:
    info = TensorInfo("p", (8,), str(dtype).removeprefix("torch."))
    shard = Shard(Signature("SGD", ({"lr": 1.0},), (info,), (0,), (), (), (), {}), 0, 1, 1 << 20)
    for worker in range(workers):
        shard.gradients(worker)[0].slices[0].fill_(value)
    shard.average(0, {w: Push() for w in range(workers)})
    assert torch.equal(shard.leaves[0][0].grad, torch.full((8,), value, dtype=dtype))


def gan(distribute: Any) -> tuple[nn.Module, nn.Module]:
    """Train a generator and a discriminator in turns, each with its own optimizer."""
    generator = seeded(lambda: nn.Sequential(nn.Linear(4, 40), nn.ReLU(), nn.Linear(40, 20)))
    critic = seeded(lambda: nn.Sequential(nn.Linear(20, 30), nn.ReLU(), nn.BatchNorm1d(30), nn.Linear(30, 1)))
    generator_optimizer = torch.optim.Adam(generator.parameters(), lr=0.01)
    critic_optimizer = torch.optim.SGD(critic.parameters(), lr=0.05, momentum=0.9)
    distribute(generator, generator_optimizer)
    distribute(critic, critic_optimizer)
    schedule = torch.optim.lr_scheduler.StepLR(critic_optimizer, 3, 0.5)
    for step in range(STEPS):
        real, noise = batch(step, 0), batch(step, 7)[:, :4]
        critic_optimizer.zero_grad()
        (critic(generator(noise).detach()).mean() - critic(real).mean()).backward()
        critic_optimizer.step()
        if step % 2:
            generator_optimizer.zero_grad()
            (-critic(generator(noise)).mean()).backward()
            generator_optimizer.step()
        schedule.step()
    return generator, critic


@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous"])
def test_gan_training_matches_single_process(tmp_path: Path, strategy: str) -> None:
    def script(worker: Worker) -> list[dict[str, torch.Tensor]]:
        return [m.state_dict() for m in gan(worker.distribute)]

    workers = WORKERS if strategy == "Synchronous" else 1
    ours = together(script, tmp_path, workers, shards=2, strategy=strategy)
    expected = [m.state_dict() for m in gan(lambda *_: None)]
    for models in (*ours, [saved(tmp_path, 0), saved(tmp_path, 1)]):
        for found, wanted in zip(models, expected, strict=True):
            for name, tensor in wanted.items():
                assert torch.equal(found[name], tensor), name


def test_two_optimizers_match_single_process(tmp_path: Path) -> None:
    def train(distribute: Any) -> nn.Module:
        model = network()
        slow, fast = torch.optim.SGD(model[0].parameters(), lr=0.01), torch.optim.Adam(model[2].parameters(), lr=0.05)
        distribute(model, slow)
        distribute(model, fast)
        for step in range(STEPS):
            for optimizer in (slow, fast):
                optimizer.zero_grad()
            model(batch(step, 0)).square().mean().backward()
            for optimizer in (slow, fast):
                optimizer.step()
        return model

    def script(worker: Worker) -> dict[str, torch.Tensor]:
        return train(worker.distribute).state_dict()

    found = together(script, tmp_path, WORKERS, shards=2)
    for weights in (*found, saved(tmp_path)):
        for name, tensor in train(lambda *_: None).state_dict().items():
            assert torch.equal(weights[name], tensor), name


def test_parameter_in_two_optimizers_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = network()
        worker.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
        worker.distribute(model, torch.optim.SGD(model[2].parameters(), lr=0.1))

    with pytest.raises(UsageError, match=r"2\.weight is trained by two optimizers"):
        together(script, tmp_path, 1)


@pytest.mark.parametrize("kind", [own_optimizer.Lion, own_optimizer.Counting])
def test_custom_optimizer_runs_only_when_allowlisted(tmp_path: Path, kind: Any) -> None:
    def train(distribute: Any) -> nn.Module:
        model = network()
        optimizer = kind(model.parameters(), lr=0.01)
        distribute(model, optimizer)
        for step in range(STEPS):
            optimizer.zero_grad()
            model(batch(step, 0)).square().mean().backward()
            optimizer.step()
        return model

    def script(worker: Worker) -> dict[str, torch.Tensor]:
        return train(worker.distribute).state_dict()

    name = f"{own_optimizer.__name__}:{kind.__name__}"
    found = together(script, tmp_path, WORKERS, optimizers=[name])[0]
    for key, tensor in train(lambda *_: None).state_dict().items():
        assert torch.equal(found[key], tensor), key
    with pytest.raises(UsageError, match=r"can be allowed with `parameterServer: \{optimizers: \[\S+:\w+\]\}`"):
        together(script, tmp_path, 1)


def test_invalid_optimizer_names_are_refused() -> None:
    with pytest.raises(UsageError, match=r"is not a torch\.optim\.Optimizer"):
        optimizers.build("os:stat_result", [{"params": []}], ["os:stat_result"])
    with pytest.raises(UsageError, match="cannot import optimizer nowhere:Lion"):
        optimizers.build("nowhere:Lion", [{"params": []}], ["nowhere:Lion"])
    with pytest.raises(UsageError, match=r"nor in parameterServer\.optimizers"):
        optimizers.build("os:system", [{"params": []}])


@pytest.mark.parametrize("strategy", ["Synchronous", "LocalSteps"])
def test_frozen_float8_weights_are_broadcast(tmp_path: Path, strategy: str) -> None:

    def script(worker: Worker) -> nn.Module:
        model = network()
        model.frozen = nn.Parameter(torch.full((4,), 1.0 + worker.rank).to(torch.float8_e4m3fn), requires_grad=False)
        model.register_buffer("scale", torch.full((2,), 2.0 - worker.rank).to(torch.float8_e5m2))
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        optimizer = torch.optim.SGD(trained, lr=0.01)
        worker.distribute(model, optimizer)
        for step in range(2):
            optimizer.zero_grad()
            model(batch(step, worker.rank)).square().mean().backward()
            optimizer.step()
        return model

    for model in together(script, tmp_path, WORKERS, strategy=strategy):
        assert model.frozen.float().tolist() == [1.0] * 4
        assert model.scale.float().tolist() == [2.0] * 2


@pytest.mark.parametrize(("found_inf", "expected"), [(0.0, 2.0), (1.0, None)])
def test_grad_scaler_norm_is_reported_unscaled(found_inf: float, expected: float | None) -> None:
    records = StepRecords.__new__(StepRecords)
    records._samples_norm = True
    records._norm_at = 0.0
    records._norm = None
    parameter = nn.Parameter(torch.zeros(1))
    parameter.grad, optimizer = torch.full((1,), 8.0), torch.optim.SGD([parameter], lr=0.1)
    optimizer.grad_scale, optimizer.found_inf = torch.tensor(4.0), torch.tensor(found_inf)
    records.sample_norm([parameter], optimizer)
    assert (None if records._norm is None else float(records._norm)) == expected
