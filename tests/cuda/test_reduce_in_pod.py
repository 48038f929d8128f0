"""Two pods of two GPUs, which average their gradients over NCCL, end with the weights of their controls."""

import pytest
import torch

from tests.cuda.jobs import assert_same_weights, train

PODS = {"gpus": 4, "workers": 2, "processes": 2, "parameterServer": {"replicas": 2, "reduceInPod": True}}
SMALL_BUCKETS = {"bucketMib": 0.001}


@pytest.mark.parametrize("script", ["loop accumulate", "loop", "frameworks trainer one_or_four clip"])
@pytest.mark.sweep_except("loop accumulate")
def test_pods_equal_one_process(tmp_path, control, script):
    job = train(tmp_path, script, "Synchronous", gradients=SMALL_BUCKETS, **PODS)
    for rank in range(4):
        torch.testing.assert_close(job.weights(rank), control(script, 1).weights(), rtol=0, atol=1e-6)


@pytest.mark.sweep
@pytest.mark.parametrize("fault", ["kill", "terminate"])
def test_disturbed_pods_with_a_grad_scaler_equal_undisturbed_ones(tmp_path, fault):
    undisturbed = train(tmp_path / "undisturbed", "loop dropout fp16", "Synchronous", **PODS)
    job = train(tmp_path / "disturbed", f"loop dropout fp16 {fault}", "Synchronous", **PODS)
    assert_same_weights(job, undisturbed)
    assert [restart["alone"] for restart in job.result["restarts"]] == [False]


@pytest.mark.sweep
def test_workers_that_share_a_gpu_average_on_the_host(tmp_path, control):
    job = train(tmp_path, "loop", "Synchronous", **PODS | {"gpus": 1})
    torch.testing.assert_close(job.weights(3), control("loop", 1).weights(), rtol=0, atol=1e-6)
