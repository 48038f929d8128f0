"""A server's use of CPUs, and its memory check before the first step."""

import math
import os
import platform
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from paceline.training.backends.parameter_server.server import memory_budget, resources
from paceline.training.backends.parameter_server.server.bucket_pool import MIN_BYTES, BucketPool
from paceline.training.model.signature import Signature, TensorInfo
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import Role
from paceline_core.updates.buckets import Bucket
from tests.support.inprocess import Served, Trainee, equal, launch
from tests.support.runs import eventually

GIB = 1 << 30
V2 = {"proc/self/cgroup": "0::/pod/server\n"}
V1 = {"proc/self/cgroup": "4:memory:/hidden\n3:cpu,cpuacct:/hidden\n0::/\n"}
V2_LIMITS = {
    "sys/fs/cgroup/pod/cpu.max": "350000 100000\n",
    "sys/fs/cgroup/pod/memory.max": "1000\n",
    "sys/fs/cgroup/pod/server/cpu.max": "max 100000\n",
    "sys/fs/cgroup/pod/server/memory.max": "max\n",
}
V1_LIMITS = {
    "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "50000\n",
    "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "2000\n",
}


@pytest.mark.parametrize(
    ("files", "variables", "threads", "limit"),
    [
        ({}, {}, 16, math.inf),
        (V2, {}, 16, math.inf),
        (V2 | V2_LIMITS, {}, 3, 1000),
        (V2 | V2_LIMITS, {"OMP_NUM_THREADS": "5"}, 5, 1000),
        (V1 | V1_LIMITS, {}, 1, 2000),
        (V1 | V1_LIMITS | {"sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1\n"}, {}, 16, 2000),
    ],
)
def test_thread_and_memory_limits_come_from_cgroup(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    files: dict[str, str],
    variables: dict[str, str],
    threads: int,
    limit: float,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(16), raising=False)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert (resources.threads(variables, tmp_path), resources.memory_limit(tmp_path)) == (threads, limit)


def test_missing_server_gpu_causes_warning(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    assert resources.device({"PACELINE_SERVER_GPU": "1"}, 77) == resources.CPU
    assert "ps-77 updates on the CPU" in caplog.text


def adam(trained_gib: int, frozen_gib: int) -> Signature:
    trained, frozen = (TensorInfo("weight", (size * GIB // 4,), "float32") for size in (trained_gib, frozen_gib))
    return Signature("AdamW", ({"lr": 1.0},), (trained,), (0,), (frozen,), (), (), {})


@pytest.mark.parametrize(
    ("limit", "frozen", "refusal", "warning"),
    [
        (64, 0, "", ""),
        (50, 0, "", "needs about 55.5 GiB, but its memory limit is 50.0 GiB; set spec.parameterServer.replicas to 3 "),
        (16, 0, "replicas to 8 or more", ""),
        (64, 40, "", "80.5 GiB cannot be divided"),
        (math.inf, 40, "", "the machine's memory is 128.0 GiB"),
    ],
)
def test_insufficient_memory_warns_or_refuses(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    limit: float,
    frozen: int,
    refusal: str,
    warning: str,
) -> None:
    monkeypatch.setattr(resources, "memory_limit", lambda: limit * GIB)
    monkeypatch.setattr(resources, "machine_memory", lambda: 128 * GIB)
    arguments = launch(Role.SERVER, workers=8, shards=2), [adam(10, frozen)], resources.CPU
    if refusal:
        with pytest.raises(UsageError, match=refusal):
            memory_budget.check(*arguments)
    else:
        memory_budget.check(*arguments)
    assert warning in caplog.text
    assert bool(caplog.text) == bool(warning)


def test_memory_estimate_splits_device_and_host() -> None:
    spec = launch(Role.SERVER, workers=8).spec
    assert memory_budget.host_need(spec, [adam(1, 0)], on_device=True).sharded == 9 * GIB
    assert memory_budget.device_need(spec, [adam(1, 0)]).sharded == 4 * GIB


def test_server_memory_error_reaches_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "memory_limit", lambda: 1000)
    served = Served()
    try:
        with pytest.raises(UsageError, match="give the servers more memory"):
            Trainee(served.address)
    finally:
        served.stop()


@pytest.mark.parametrize("clipping", [{}, {"maxNorm": 0.1}])
def test_weights_do_not_depend_on_thread_count(monkeypatch: pytest.MonkeyPatch, clipping: dict[str, float]) -> None:
    def trained(threads: int) -> dict[str, torch.Tensor]:
        monkeypatch.setenv("OMP_NUM_THREADS", str(threads))
        gradients = {"bucketMib": 0.25, **clipping}
        served = Served(gradients=gradients)
        try:
            trainee = Trainee(served.address, width=7001, gradients=gradients)
            trainee.steps(range(3))
            return trainee.weights()
        finally:
            served.stop()

    assert equal(trained(3), trained(1))


def test_buckets_run_concurrently_and_finish_in_order() -> None:
    together = threading.Barrier(3, timeout=30)
    done = []

    def work(batch: range) -> None:
        together.wait()
        if list(batch) == [2]:
            raise ValueError("the third")

    with pytest.raises(ValueError, match="the third"):
        BucketPool([Bucket(index, (), MIN_BYTES) for index in range(3)], 3).run(work, done.append)
    assert done == [0, 1]


def test_finished_worker_frees_buffers_on_every_shard() -> None:
    shape = {"strategy": "Asynchronous", "workers": 2, "shards": 2}
    first = Served(**shape)
    servers = [first, Served(ordinal=1, addresses=first.address, **shape)]
    addresses = ",".join(each.address for each in servers)
    with ThreadPoolExecutor(2) as pool:
        stays, leaves = pool.map(lambda rank: Trainee(addresses, ordinal=rank, **shape), range(2))
    leaves.steps(range(1))
    buffers = [weakref.ref(each.service.executors[0].shard.gradients(1)[0]) for each in servers]
    leaves.session.leave()
    eventually(lambda: all(buffer() is None for buffer in buffers))
    stays.steps(range(2))
    stays.session.leave()
    for server in servers:
        server.thread.join(20)
        assert server.error is None


PAGE_FAULTS = """
import mmap, pathlib, psutil, torch, paceline
model = torch.nn.ParameterList([torch.zeros(1 << 20) for _ in range(16)])
model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters()))
for parameter in model.parameters():
    parameter.grad = torch.ones_like(parameter)
(server,) = (each for each in psutil.Process().parent().children() if each.environ().get("PACELINE_ROLE") == "ps")
faults = []
for _ in range(8):
    optimizer.step()
    faults.append(int(pathlib.Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[7]))
pathlib.Path("faulted-bytes").write_text(str((faults[-1] - faults[-5]) * mmap.PAGESIZE // 4))
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's allocator is tuned")
def test_server_reuses_memory_for_optimizer_temporaries(run, tmp_path):
    outcome = run(PAGE_FAULTS, workers=1)
    assert outcome.code == 0, outcome.output
    assert int((tmp_path / "faulted-bytes").read_text()) < 16 << 20  # Per step; the model has 64 MiB.
