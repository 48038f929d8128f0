"""GPU-specific behavior: non-blocking timing, random states and device assignment."""

import os
import time
from collections import OrderedDict
from pathlib import Path
from typing import Any

import pytest
import torch

from paceline.base._torch import device as devices
from paceline.diagnosis.probe.device_timeline import DeviceTimeline
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.launch.local.gpus import gpus, gpus_of
from paceline.training.backends.all_reduce.backend import _check_reducible
from paceline.training.checkpoint import random_states
from paceline.training.recovery import script_state
from paceline_core.errors import UsageError

needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="machine: no GPU")


@needs_gpu
def test_cuda_events_time_a_step_without_blocking() -> None:
    device = torch.device("cuda", 0)
    clock = PhaseClock()
    a = torch.randn(4096, 4096, device=device, requires_grad=True)
    for _ in range(3):
        (a @ a).sum().backward()
    torch.cuda.synchronize()
    clock.follow(DeviceTimeline(device))
    began = time.perf_counter()
    clock.enter("forward")
    out = a
    for _ in range(20):
        out = out @ a
    clock.enter("backward")
    out.sum().backward()
    step = clock.end_step()
    handed_over = time.perf_counter() - began
    torch.cuda.synchronize()
    took = time.perf_counter() - began
    assert step.as_run().wall == pytest.approx(took, rel=0.1)
    assert handed_over < 0.5 * took
    assert set(devices.memory_use(device)) == {"allocated", "reserved", "peak"}


@pytest.mark.parametrize("then", [1, 8])
def test_rng_states_restore_with_another_gpu_count(monkeypatch: pytest.MonkeyPatch, then: int) -> None:
    here = [torch.Generator() for _ in range(2)]

    def set_all(states: list[torch.Tensor]) -> None:
        for index, state in enumerate(states):
            here[index].set_state(state)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(here))
    monkeypatch.setattr(torch.cuda, "set_rng_state_all", set_all)
    held = random_states.random_states() | {"cuda": [torch.Generator().manual_seed(n).get_state() for n in range(then)]}
    random_states.set_random_states(held)
    assert here[0].initial_seed() == 0


def test_cpu_steps_record_no_gpu_data() -> None:
    step = PhaseClock().end_step()
    assert step.device is None
    assert step.as_run() is step
    assert not devices.memory_use(torch.device("cpu"))


@pytest.mark.slow
@pytest.mark.usefixtures("on_device")
@pytest.mark.parametrize(("file", "expected"), [("dxg", ["0"]), ("kfd", ["0"]), ("null", [])])
def test_torch_counts_the_gpus_on_a_device_file_that_they_share(file: str, expected: list[str], tmp_path: Path) -> None:
    (tmp_path / file).touch()
    assert gpus({name: value for name, value in os.environ.items() if "VISIBLE" not in name}, tmp_path) == expected


def test_pinned_slabs_waste_little_of_a_7b_models_size(monkeypatch: pytest.MonkeyPatch) -> None:
    layer = [4096 * 4096] * 4 + [4096 * 11008] * 3 + [4096] * 2
    sizes = [2 * numel for numel in [32000 * 4096, *layer * 32, 4096, 32000 * 4096]]
    slabs = []

    def allocate(size: int, dtype: torch.dtype, _: torch.device) -> torch.Tensor:
        slabs.append(1 << (size - 1).bit_length())  # As torch's allocator rounds it.
        return torch.empty(size, dtype=dtype, device="meta")

    monkeypatch.setattr(devices, "host_buffer", allocate)
    assert [len(buffer) for buffer in devices.host_buffers(sizes, torch.device("cuda"))] == sizes
    assert sum(slabs) < 1.01 * sum(sizes)


def test_gpus_are_divided_among_workers(tmp_path: Path) -> None:
    for name in ("nvidia0", "nvidia3", "nvidiactl", "null"):
        (tmp_path / name).touch()
    assert gpus({}, tmp_path) == ["0", "1"], "CUDA counts those that there are"
    assert gpus({"CUDA_VISIBLE_DEVICES": "4, 7"}, tmp_path) == ["4", "7"]
    assert [gpus_of(worker, 2, ["4", "5", "6", "7"]) for worker in range(2)] == [["4", "5"], ["6", "7"]]
    assert [gpus_of(worker, 3, ["4", "7"]) for worker in range(3)] == [["4"], ["7"], ["4"]]
    assert gpus_of(0, 1, []) == ()


def test_models_unsupported_by_nccl_are_refused() -> None:
    sparse = torch.nn.Embedding(3, 2, sparse=True)
    with pytest.raises(UsageError, match=r"sparse=True; remove that option, or set allReduce\.backend to Gloo"):
        _check_reducible(sparse, [*sparse.parameters()], "nccl")
    _check_reducible(sparse, [*sparse.parameters()], "gloo")
    spread = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1, device="meta"))
    with pytest.raises(UsageError, match="parameters on cpu, meta; give each process one GPU"):
        _check_reducible(spread, [*spread.parameters()], "nccl")


@pytest.mark.parametrize("kind", [dict, OrderedDict])  # the latter: a model's state dict, as of an average
def test_restored_state_keeps_its_tensor_devices(kind: type[dict[str, Any]]) -> None:
    held = kind(mean=torch.ones(2), all=[torch.ones(1), 3], new=torch.ones(1))
    now = {"mean": torch.ones(2, device="meta"), "all": [torch.ones(1, device="meta"), 2]}
    found = script_state._on_devices_of(held, now, {})
    assert [found["mean"].device.type, found["all"][0].device.type, found["new"].device.type] == ["meta", "meta", "cpu"]
    assert (found["all"][1], type(found)) == (3, kind)
