"""Plain loops on CUDA end with their controls' weights, in every strategy and layout, and through faults."""

import os

import pytest
import torch
from safetensors.torch import load_file

from paceline_core.strategies import STRATEGIES
from tests.cuda import mock
from tests.cuda.jobs import assert_same_weights, train
from tests.support.runs import SERVER_WITH_GPU

ROWS = {
    "ring-frozen": ("loop frozen", "AllReduce", {}),
    "fsdp-frozen": ("loop fsdp frozen", "AllReduce", {}),
    "ring": ("loop dropout", "AllReduce", {}),
    "ring-gloo": ("loop dropout", "AllReduce", {"allReduce": {"backend": "Gloo"}}),
    "ring-fp16": ("loop dropout fp16 clip", "AllReduce", {}),
    "shared-gpu": ("loop dropout", "AllReduce", {"gpus": 1}),
    "servers": ("loop dropout", "Synchronous", {"servers": 2}),
    "servers-fp16": ("loop dropout fp16", "Synchronous", {}),
    "server-on-gpu": ("loop dropout", "Synchronous", {"parameterServer": SERVER_WITH_GPU}),
    "tables": ("loop dropout table", "Synchronous", {"servers": 2}),
    "fsdp": ("loop dropout fsdp bf16", "AllReduce", {}),
    "tp": ("loop tp", "AllReduce", {}),
    "fsdp-tp": ("loop fsdp tp", "AllReduce", {"gpus": 4, "workers": 4}),
}


@pytest.mark.parametrize("fault", ["kill", "terminate"])
@pytest.mark.parametrize("row", ROWS)
@pytest.mark.sweep_except("ring-kill", "ring-frozen-kill", "ring-gloo-kill", "server-on-gpu-kill")
def test_disturbed_training_equals_its_control(tmp_path, control, row, fault):
    script, strategy, spec = ROWS[row]
    job = train(tmp_path, f"{script} {fault}", strategy, **spec)
    # A server's CPU need not round like a GPU, and float16 amplifies that.
    tolerance = 0.0 if strategy == "AllReduce" else 1e-3 if "fp16" in script else 1e-5
    assert_same_weights(job, control(script, spec.get("workers", 2)), tolerance)
    assert len(job.result["restarts"]) == 1
    if fault == "kill":  # A ring with NCCL cannot be repaired, and servers cannot replay a GradScaler.
        is_repairable = strategy != "AllReduce" or row in ("ring-gloo", "shared-gpu")
        assert job.result["restarts"][0]["alone"] == (is_repairable and "fp16" not in script)
    assert "paceline warning" not in job.output


@pytest.mark.skipif(mock.DEVICES not in os.environ, reason="machine: only the mock counts waits")
def test_sharded_step_waits_once_with_and_without_offloading(tmp_path):
    job = train(tmp_path, "waits", gradients={"maxNorm": 0.01})
    assert job.code == 0, job.output
    assert "waits: [1, 1, 1]" in job.output, job.output


def test_hanging_worker_is_named_after_the_watchdog_has_aborted_its_victim(tmp_path):
    job = train(tmp_path, "loop plain hang", runPolicy={"backoffLimit": 0})
    found = job.result["explanation"]
    assert (found["cause"], found["workers"], found["victims"]) == ("hang", [1], [0]), job.output


@pytest.mark.sweep
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_strategy_trains_towards_the_control_and_replays_exactly(tmp_path, control, strategy):
    job = train(tmp_path / "first", "loop", strategy)
    assert job.code == 0, job.output
    options = () if strategy == "Synchronous" else ("--replay", str(job.folder / "run"))
    replay = train(tmp_path / "replay", "loop", strategy, *options)
    assert replay.code == 0, replay.output
    trained, replayed = (load_file(each.folder / "run/weights.safetensors") for each in (job, replay))
    torch.testing.assert_close(replayed, trained, rtol=0, atol=0)
    start = control("loop untrained").weights()
    ends = trained, control("loop").weights()
    moves = [torch.cat([(end[name] - start[name]).flatten() for name in start]) for end in ends]
    assert torch.cosine_similarity(*moves, dim=0) > 0.6


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("script", "strategy", "before", "after"),
    [
        ("loop", "AllReduce", 2, 3),
        ("loop table", "Synchronous", 3, 2),
        ("loop fsdp", "AllReduce", 4, 2),
        ("loop fsdp tp", "AllReduce", 2, 4),
    ],
)
def test_resume_on_another_number_of_gpus(tmp_path, control, script, strategy, before, after):
    first = train(tmp_path / "first", f"{script} half", strategy, gpus=before, workers=before)
    assert first.code == 0, first.output
    options = "--resume", str(first.folder / "checkpoints/test")
    job = train(tmp_path / "resumed", script, strategy, *options, gpus=after, workers=after)
    assert "is restored" in job.output, job.output
    assert_same_weights(job, control(script), 1e-5)


@pytest.mark.sweep
@pytest.mark.parametrize("script", ["loop dropout", "loop fsdp", "loop tp", "pipeline"])
def test_unmodified_script_equals_its_control(tmp_path, control, script):
    job = train(tmp_path, f"{script} plain")
    assert_same_weights(job, control(script))
    assert [worker["step"] for worker in job.result["workers"]] == [24, 24]


@pytest.mark.sweep
def test_clipping_after_unscaling_is_done_by_the_servers(tmp_path):
    job = train(tmp_path, "loop fp16 clip", "Synchronous")
    assert job.code == 0, job.output
    assert "clips its own" not in job.output


@pytest.mark.sweep
def test_ring_synchronizes_a_large_buffer_in_the_step_that_changes_it(tmp_path):
    job = train(tmp_path, "large_buffer")
    assert job.code == 0, job.output
