"""An all-reduce training fails if its workers end with different weights."""

import weakref

import pytest
import torch
from safetensors.torch import load_file

from paceline.base.parameters import checksums
from paceline.base.transport.messages import parse
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline.training.control.checksum_comparison import KEPT_STEPS, ChecksumComparison
from paceline.training.control.messages import Checksums
from paceline.training.model import weight_checksum
from paceline_core.errors import ProtocolError, WeightsDiffer
from tests.support.runs import Run
from tests.support.script_edits import edited

SCRIPT = """
import torch, paceline
model, critic = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 2)), torch.nn.Linear(2, 1)
pairs = [(m, torch.optim.SGD(m.parameters(), lr=0.01)) for m in (model, critic)]
for pair in pairs:
    assert paceline.distribute(*pair) == pair
for step in range(STEPS):
    critic(model(torch.full((3, 4), float(paceline.rank())))).square().mean().backward()
    for each, optimizer in pairs:
        optimizer.step()
        optimizer.zero_grad()
    CHANGE
END
"""


def script(steps: int = 5, change: str = "pass", end: str = "pass") -> str:
    return edited(SCRIPT, {"STEPS": str(steps), "CHANGE": change, "END": end})


def checksum_report(step: int, pair: int = 0, **sums: int) -> list[Checksums]:
    return [Checksums(step, pair, sums)]


def test_mismatch_names_minority_worker_and_parameters() -> None:
    comparison = ChecksumComparison(3)
    comparison.record(0, checksum_report(10, weight=1, bias=2))
    comparison.record(1, checksum_report(10, weight=5, bias=2))
    comparison.record(1, checksum_report(500, weight=5, bias=2))
    with pytest.raises(
        WeightsDiffer, match="the weights of worker-1 differ from the others' after step 10: weight; do"
    ):
        comparison.record(2, checksum_report(10, weight=1, bias=2))


def test_tie_trusts_rank_0_and_lists_few_parameters() -> None:
    comparison = ChecksumComparison(2)
    comparison.record(1, checksum_report(1, a=1, b=1, c=1, d=1, e=1))
    with pytest.raises(WeightsDiffer, match=r"of worker-1 .* a, b, c and 1 more;"):
        comparison.record(0, checksum_report(1, a=2, b=2, c=2, d=2, e=1))


def test_matching_checksums_are_cleared_per_optimizer() -> None:
    comparison = ChecksumComparison(2)
    for step in range(1, 100):
        for worker in (0, 1):
            comparison.record(worker, checksum_report(step, weight=step))
            comparison.record(worker, checksum_report(step, pair=1, weight=7))
    assert not comparison._steps


def test_unmatched_checksums_are_bounded() -> None:
    comparison = ChecksumComparison(2)
    for step in range(1000):
        comparison.record(1, checksum_report(step, weight=step))
    assert len(comparison._steps) == KEPT_STEPS


@pytest.mark.parametrize("bad", [[{}], [1], [{"step": 1, "pair": 0, "sums": {"a": "x"}}], 5, [{"step": "?"}]])
def test_malformed_checksums_are_refused(bad: object) -> None:
    with pytest.raises(ProtocolError):
        ChecksumComparison(2).record(0, parse(bad, list[Checksums]))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("count", [1, 2, 3, 1001])
def test_checksum_detects_a_single_bit_flip(dtype: torch.dtype, count: int) -> None:
    values = torch.randn(2 * count, generator=torch.Generator().manual_seed(1)).to(dtype)
    one = values[1 : count + 1]
    (before,) = checksums([one]).tolist()
    assert checksums([one.clone()]).tolist() == [before]
    one.view(torch.int16)[-1] ^= 1
    assert checksums([one]).tolist() != [before]


def test_watcher_detects_changed_weights() -> None:
    parameters = [torch.nn.Parameter(torch.ones(2)), torch.nn.Parameter(torch.ones(3))]
    watcher = TensorWatcher.quick(parameters)
    assert not watcher.has_changed()
    with torch.no_grad():
        parameters[1].add_(1)
    assert watcher.has_changed()
    watcher.reset()
    assert not watcher.has_changed()
    parameters[0].data.copy_(torch.zeros(2))
    assert watcher.has_changed()
    watcher.reset()
    parameters[1].data.zero_()
    assert watcher.has_changed()
    watcher.reset()
    parameters[1].data = parameters[1].data.clone()
    assert watcher.has_changed()
    watcher.reset()
    assert not watcher.has_changed()
    parameters[1].data = parameters[1].data[:1]  # at the same place, as of a layer that is pruned
    assert watcher.has_changed()


def test_watcher_treats_empty_tensor_as_unchanged() -> None:
    assert not TensorWatcher.quick([torch.nn.Parameter(torch.zeros(0))]).has_changed()


def test_watcher_does_not_keep_storage_alive() -> None:
    parameter = torch.nn.Parameter(torch.ones(1000))
    watcher = TensorWatcher.quick([parameter])
    held = weakref.ref(parameter.untyped_storage())
    parameter.data = torch.ones(1000)
    assert held() is None
    assert watcher.has_changed()


def test_watched_buffer_can_be_resized_in_place() -> None:
    buffer = torch.zeros(1000)
    watcher = TensorWatcher.quick([buffer])
    assert not watcher.has_changed()
    buffer.resize_(4000)
    assert watcher.has_changed()


def test_checksums_are_due_at_fixed_steps() -> None:
    assert [step for step in range(1, 1501) if weight_checksum.due(step, 1234)] == [1, 10, 100, 500, 1000, 1234, 1500]


@pytest.mark.slow
def test_diverged_weights_fail_the_training(run: Run) -> None:
    noise = "if step == 3 and paceline.rank() == 1: model[1].weight.data.add_(0.1)"
    outcome = run(script(change=noise), strategy="AllReduce", workers=3)
    assert outcome.code == 1, outcome.output
    assert "the weights of worker-1 differ from the others' after step 10" in outcome.output
    assert "1.weight" in outcome.result["error"]["message"]


@pytest.mark.slow
@pytest.mark.parametrize("steps", [5, 4])  # of either; after 10 the weights are compared at once, after 8 at the end
@pytest.mark.parametrize("change", ["model[0].weight.data.zero_()", "model.half()"])
def test_script_may_change_weights_after_last_step(run: Run, change: str, steps: int) -> None:
    outcome = run(script(steps, end=f"if paceline.rank() == 0: {change}"), strategy="AllReduce", workers=2)
    assert outcome.code == 0, outcome.output
    first, second = (load_file(outcome.folder / name) for name in ("weights.safetensors", "weights-1.safetensors"))
    assert first.keys() == {"0.weight", "0.bias", "1.weight", "1.bias"}
    assert second.keys() == {"weight", "bias"}
    weight = first["0.weight"]
    assert weight.dtype == torch.float16 if "half" in change else not weight.any()
    assert outcome.result["version"] == 2 * steps


@pytest.mark.slow
def test_distributing_an_optimizer_twice_is_refused(run: Run) -> None:
    outcome = run(script(end="paceline.distribute(*pairs[0])"), strategy="AllReduce", workers=1)
    assert outcome.code == 1, outcome.output
    assert "was already called with this optimizer" in outcome.output


@pytest.mark.slow
def test_mismatched_second_model_is_refused(run: Run) -> None:
    other = edited(script(), {"torch.nn.Linear(2, 1)": "torch.nn.Linear(2, 1 + paceline.rank())"})
    outcome = run(other, strategy="AllReduce", workers=2)
    assert outcome.code == 1, outcome.output
    assert "worker-1 trains a different model from worker-0: parameters: weight [2, 2]" in outcome.output
