"""Process a shard's buckets on several CPUs, or in batches on an accelerator.

Each bucket is processed by one thread. torch's own threads would split a tensor at any element, and a kernel may round
the elements after its last whole SIMD vector differently, so the weights would depend on the number of CPUs.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait

import torch

from paceline.base._torch import device as devices
from paceline.training.backends.parameter_server.server.resources import CPU
from paceline_core.updates.buckets import Bucket

MIN_BYTES = 128 << 10  # For smaller buckets, threads mostly wait for the GIL.
BATCH_BYTES = 64 << 20  # An accelerator idles after each wait for it, but a reply can only start after one.


class BucketPool:
    """The threads of one shard. A batch is a range of buckets, which on CPUs has only one."""

    def __init__(self, buckets: Sequence[Bucket], threads: int, device: torch.device = CPU) -> None:
        self._device = device
        size = 1 if device == CPU else max(1, BATCH_BYTES // max([1, *(bucket.nbytes for bucket in buckets)]))
        self._batches = [range(len(buckets))[start : start + size] for start in range(0, len(buckets), size)]
        is_useful = min(threads, len(buckets)) > 1 and sum(b.nbytes for b in buckets) >= MIN_BYTES * len(buckets)
        self._threads = ThreadPoolExecutor(threads, "bucket") if is_useful and device == CPU else None

    def run(self, work: Callable[[range], None], done: Callable[[int], None] = lambda _: None) -> None:
        """Call `work` for each batch, and then `done` for its buckets, in the caller's thread and in their order.

        An accelerator has finished a bucket's work before `done`. The first batch's error is raised once no work is
        running any more.
        """
        if self._threads is None:
            for batch in self._batches:
                work(batch)
                if devices.has_streams(self._device):
                    devices.record_event(self._device).synchronize()
                for index in batch:
                    done(index)
            return
        futures = [self._threads.submit(work, batch) for batch in self._batches]
        try:
            for index, future in enumerate(futures):
                future.result()
                done(index)
        finally:
            wait([future for future in futures if not future.cancel()])
