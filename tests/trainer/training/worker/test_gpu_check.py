"""A pod that was given a GPU fails if it sees none, and reports it if it trains on the CPU."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from paceline.training.worker.gpu_driver import (
    MOUNTED_LIBRARIES,
    Driver,
    explain_hidden_gpu,
    explain_symmetric_memory,
    likely_cause,
)
from tests.support import simulated_device
from tests.support.runs import Run, command, environment, manifest, write
from tests.support.script_edits import edited

STEP = """
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
JOIN
model(torch.ones(2)).backward()
optimizer.step()
"""
DISTRIBUTED = "import torch, paceline" + edited(STEP, {"JOIN": "paceline.distribute(model, optimizer)"})
NATIVE = "import torch" + edited(STEP, {"JOIN": "torch.distributed.init_process_group('gloo')"})
LIMIT = {"limits": {"nvidia.com/gpu": 1}}
CLAIM = {"claims": [{"name": "device"}]}


@pytest.mark.parametrize(
    ("driver", "variables", "advice"),
    [
        (Driver(None), {}, "built without CUDA"),
        (Driver("13.2"), {}, "runtimeClassName"),
        (Driver("13.2", has_device_files=True, is_mounted=True), {}, "add that folder to LD_LIBRARY_PATH"),
        (
            Driver("13.2", has_device_files=True, is_mounted=True),
            {"LD_LIBRARY_PATH": MOUNTED_LIBRARIES},
            "cannot be loaded",
        ),
        (Driver("13.2", "535.1", 12, 1), {}, "install a build of PyTorch for CUDA 12"),
        (Driver("12.8", "535.1", 12, 1), {"CUDA_VISIBLE_DEVICES": "1"}, "workers.processesPerReplica"),
        (Driver("12.8", "535.1", 12, 1), {}, "check the node"),
    ],
)
def test_missing_gpu_advice_names_the_likely_cause(driver: Driver, variables: dict[str, str], advice: str) -> None:
    assert advice in likely_cause(driver, variables)


def run_as_in_a_pod(folder: Path, script: str, strategy: str, resources: Any, visible: str) -> tuple[int, str]:
    document = manifest(["python", "train.py"], strategy, workers=1)
    variables = [{"name": "PACELINE_GPUS", "value": "1"}, {"name": "CUDA_VISIBLE_DEVICES", "value": visible}]
    document["spec"]["workers"]["template"]["spec"]["containers"][0] |= {"resources": resources, "env": variables}
    how = command(write(folder, script, document), folder / "run")
    done = subprocess.run(how, cwd=folder, env=environment(), capture_output=True, text=True, timeout=200)
    return done.returncode, done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("script", [DISTRIBUTED, NATIVE], ids=["distribute", "native"])
def test_invisible_gpu_fails_the_worker(script: str, tmp_path: Path) -> None:
    code, output = run_as_in_a_pod(tmp_path, script, "AllReduce", LIMIT, visible="-1")
    assert code == 1, output
    assert "GpuMissing: the pod was given nvidia.com/gpu, but PyTorch sees no GPU: " in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "strategy", "resources", "visible"),
    [
        pytest.param(DISTRIBUTED, "Synchronous", LIMIT, "", id="servers"),
        pytest.param(DISTRIBUTED, "AllReduce", CLAIM, "-1", id="ring"),
        pytest.param(NATIVE, "AllReduce", CLAIM, "-1", id="native"),
    ],
)
def test_training_on_the_cpu_is_reported(
    script: str, strategy: str, resources: Any, visible: str, tmp_path: Path
) -> None:
    code, output = run_as_in_a_pod(tmp_path, script, strategy, resources, visible)
    assert code == 0, output
    assert output.count("paceline warning: worker-0 trains on the CPU, although its pod was given a GPU") == 1
    assert json.loads((tmp_path / "run/status.json").read_text())["gpu_unused"] == 0


SELECTS_ITS_GPU = """
import os, accelerate, paceline
alone = accelerate.PartialState(cpu=True).num_processes
print("sees", os.environ["CUDA_VISIBLE_DEVICES"], os.environ["LOCAL_RANK"], paceline.local_rank(), alone)
"""


@pytest.mark.slow
@pytest.mark.real_start
def test_accelerate_ignores_local_rank_with_parameter_servers(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "64,65")
    outcome = run(SELECTS_ITS_GPU + DISTRIBUTED)
    assert outcome.code == 0, outcome.output
    assert "[worker-0] sees 64 0 0 1" in outcome.output
    assert "[worker-1] sees 65 0 1 1" in outcome.output


@pytest.mark.slow
@pytest.mark.parametrize(("device", "unused"), [("cpu", 0), ("sim", None)])
def test_simulated_device_reports_only_a_cpu_model_as_unused(
    device: str, unused: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", simulated_device.variables()["PYTHONPATH"])
    script = edited(DISTRIBUTED, {"(2, 1)": f"(2, 1).to('{device}')", "ones(2)": f"ones(2).to('{device}')"})
    code, output = run_as_in_a_pod(tmp_path, script, "Synchronous", LIMIT, visible="0")
    assert code == 0, output
    assert ("move the model to the GPU" in output) == (unused is not None)
    assert json.loads((tmp_path / "run/status.json").read_text())["gpu_unused"] == unused


@pytest.mark.parametrize(
    ("message", "visible", "is_explained"),
    [
        ("invalid device ordinal", "1", True),
        ("invalid device ordinal", "0,1", False),  # One of them may have failed, which a new pod can cure.
        ("uncorrectable ECC error encountered", "1", False),
    ],
)
def test_selecting_a_gpu_by_rank_recommends_the_local_rank(message, visible, is_explained):
    explained = explain_hidden_gpu(RuntimeError(f"CUDA error: {message}"), {"CUDA_VISIBLE_DEVICES": visible})
    assert ("select it with LOCAL_RANK" in str(explained)) == is_explained


def test_symmetric_memory_error_recommends_the_layout_of_torchrun() -> None:
    prefix = "CUDASymmetricMemoryAllocator::rendezvous: "
    error = RuntimeError(f"{prefix}detected allocations from overlapping devices from different ranks.")
    explained = explain_symmetric_memory(error)
    assert explained is not None
    assert "torchrun --nproc-per-node=N" in str(explained)
    assert explained.__cause__ is error
    assert explain_symmetric_memory(RuntimeError(f"{prefix}out of memory")) is None
