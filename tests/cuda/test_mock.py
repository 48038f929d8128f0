"""The mock computes the CPU's values, and refuses what CUDA refuses. On real GPUs, these tests check its rules."""

import importlib.metadata
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cuda import mock
from tests.cuda.jobs import MOCK_ONLY

CHECKS = Path(__file__).with_name("mock_checks.py")
INVALIDATED = "previous error during capture"


def check(*arguments, **variables):
    command = [sys.executable, str(CHECKS), *arguments]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "name",
    ["mixed_devices_are_refused", "memory_runs_out", "dropout_uses_the_cuda_generator", "graph_keeps_its_addresses"],
)
def test_cuda_rule(name):
    check(name)


@pytest.mark.parametrize(
    ("action", "mode", "error"),
    [
        ("fork_and_join", "global", ""),
        ("fork", "global", "unjoined work"),
        ("read_value", "global", INVALIDATED),
        ("synchronize_device", "relaxed", INVALIDATED),
        ("query_stream", "relaxed", INVALIDATED),
        ("query_captured_event", "relaxed", INVALIDATED),
        ("wait_for_earlier_event", "relaxed", INVALIDATED),
        ("wait_in_other_thread", "global", INVALIDATED),
        ("wait_in_other_thread", "thread_local", ""),
    ],
)
def test_capture_rule(action, mode, error):
    check("capture", action, mode, error)


@MOCK_ONLY
@pytest.mark.parametrize(
    "name",
    [
        "devices_are_separate",
        "missing_wait_reads_old_values",
        "pageable_copies_need_no_wait",
        "events_time_the_device",
        "only_the_named_gpu_is_slow",
        "forked_child_cannot_use_cuda",
        "trainings_match_the_cpu",
        "recurrent_and_sparse_layers_match_the_cpu",
        "nccl_refuses_a_shared_gpu",
        "nccl_split_orders_ranks_by_key",
        "nccl_abort_releases_the_stream",
    ],
)
def test_mock(name):
    check(name, CUDA_MOCK_DEVICES="2", CUDA_VISIBLE_DEVICES="0,1")


@MOCK_ONLY
def test_queued_kernels_match_the_cpu():
    check("trainings_match_the_cpu", CUDA_MOCK_LAG_US="200")


@MOCK_ONLY
def test_build_error_names_missing_headers(monkeypatch):
    monkeypatch.setattr(mock, "HEADERS", ("nvidia/cu99/include",))
    with pytest.raises(mock.BuildError, match="nvidia/cu99/include is missing"):
        mock.build()


@MOCK_ONLY
def test_build_error_names_torch_the_compiler_error_and_the_remedy(monkeypatch, tmp_path):
    (tmp_path / "kernels.cpp").write_text("#include <ATen/Renamed.h>\n")
    monkeypatch.setattr(mock, "SOURCE", tmp_path)
    monkeypatch.setattr(mock, "BUILDS", tmp_path / "builds")
    with pytest.raises(mock.BuildError) as raised:
        mock.build()
    summary, cause, remedy = str(raised.value).splitlines()
    assert summary.endswith(f"does not build for torch {importlib.metadata.version('torch')}: g++ exited with 1")
    assert "ATen/Renamed.h" in cause
    assert ".ci/constraints.txt" in remedy
    assert not list(tmp_path.rglob("complete"))
