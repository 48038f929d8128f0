"""The checks of the collectives between workers, which all workers make together."""

import statistics
import time
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist

import paceline
from paceline.doctor.findings import CheckRow, Grade, verdict
from paceline.doctor.machine import synchronize

# The size of the all-reduce that is timed. Fast links reach their bandwidth only with large ones.
CPU_MIB = 16
ACCELERATOR_MIB = 128
REPEATS = 3


def check(device: torch.device, is_refused: bool) -> Iterator[CheckRow]:
    """Check the collectives of the device's backend, or of gloo on the CPU if that backend would refuse the workers."""
    if is_refused and device.type != "cpu":
        untested = dist.get_default_backend_for_device(device)
        yield CheckRow(untested, Grade.WARNING, "not tested, because it needs a GPU for each worker")
        device = torch.device("cpu")
    backend = dist.get_default_backend_for_device(device)
    group = None if dist.get_backend() == backend else dist.new_group(backend=backend)
    yield _check_results(device, group, backend)
    yield _measure_bandwidth(device, group)


def _check_results(device: torch.device, group: Any, backend: str) -> CheckRow:
    """Check the results of an all-reduce, a broadcast and an all-gather on every worker."""
    size = dist.get_world_size()
    own = torch.full((1024,), dist.get_rank() + 1, dtype=torch.float32, device=device)
    total = own.clone()
    dist.all_reduce(total, group=group)
    last = own.clone()
    dist.broadcast(last, size - 1, group=group)
    gathered = [torch.empty_like(own) for _ in range(size)]
    dist.all_gather(gathered, own, group=group)
    results = [total, last, *gathered]
    expected = [size * (size + 1) // 2, size, *range(1, size + 1)]
    is_right = all(bool((result.cpu() == value).all()) for result, value in zip(results, expected, strict=True))
    wrong = [f"worker-{rank}" for rank, has_passed in enumerate(paceline.all_gather(is_right)) if not has_passed]
    if wrong:
        return verdict("collectives", False, f"{backend} gives wrong results on {', '.join(wrong)}")
    detail = f"all-reduce, broadcast and all-gather are right on {size} workers with {backend}"
    return CheckRow("collectives", Grade.OK, detail)


def _measure_bandwidth(device: torch.device, group: Any) -> CheckRow:
    """Time an all-reduce. Bus bandwidth is what each worker sends per second, so it compares with a link's speed."""
    mebibytes = CPU_MIB if device.type == "cpu" else ACCELERATOR_MIB
    data = torch.zeros(mebibytes << 18, dtype=torch.float32, device=device)
    times = []
    for _ in range(1 + REPEATS):
        synchronize(device)
        start = time.perf_counter()
        dist.all_reduce(data, group=group)
        synchronize(device)
        times.append(time.perf_counter() - start)
    seconds = statistics.median(times[1:])  # The first one connects, and waits for the last worker.
    size = dist.get_world_size()
    rate = data.nbytes * 2 * (size - 1) / size / seconds
    detail = f"{rate / 1e9:.3g} GB/s bus bandwidth: an all-reduce of {mebibytes} MiB takes {seconds * 1e3:.1f} ms"
    return CheckRow("bandwidth", Grade.OK, detail)
