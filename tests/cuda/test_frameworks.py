"""Trainer, Accelerate and Lightning on CUDA end with the weights that they reach under torchrun."""

import os

import pytest
import torch

from tests.cuda import mock
from tests.cuda.jobs import assert_same_weights, train

FRAMEWORKS = ["trainer", "accelerate", "lightning"]


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.sweep_except("lightning")
def test_two_workers_on_four_gpus(tmp_path, control, framework):
    script = f"frameworks {framework} fp16 clip"
    assert_same_weights(train(tmp_path, script, gpus=4), control(script))


@pytest.mark.sweep
@pytest.mark.parametrize("words", [*(f"{each} fp16 clip" for each in FRAMEWORKS), "trainer fsdp bf16 clip"])
def test_ring_recovers_from_a_killed_worker(tmp_path, control, words):
    job = train(tmp_path, f"frameworks {words} kill")
    assert_same_weights(job, control(f"frameworks {words}"))
    assert len(job.result["restarts"]) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("clip", ["", " clip"], ids=["unclipped", "clipped"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_servers_in_fp16_differ_only_by_rounding(tmp_path, control, framework, clip):
    """Servers sum the norm for clipping in another order. On hardware, their CPUs also round unlike a GPU."""
    script = f"frameworks {framework} fp16{clip}"
    job = train(tmp_path, script, "Synchronous")
    assert "clips its own" not in job.output
    # This is what one bit of the clipping factor does to DDP itself.
    one_bit = distance(*(control(f"frameworks {framework} fp16 {words}") for words in ("clip", "clip nudged")))
    is_exact = mock.DEVICES in os.environ and not clip
    assert distance(job, control(script)) <= (0 if is_exact else 5 * one_bit)


def distance(job, other):
    weights = other.weights()
    return torch.cat([(each - weights[name]).flatten() for name, each in job.weights().items()]).norm().item()
