"""Tune glibc's allocator for large tensors that are freed and allocated again in each step.

glibc returns large blocks to the kernel, which must then fault in and clear every page of the next one. Other C
libraries are left as they are.
"""

import ctypes
import os
import platform
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

# From malloc.h.
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
MAX_TRIM_BYTES = (1 << 31) - 1  # The largest value that mallopt takes.
MAX_MMAP_BYTES = 32 << 20  # The largest value that glibc accepts.
LARGE_BYTES = 256 << 10
TEMPORARIES = 4  # The most tensors of a bucket's size that torch's optimizers allocate at once.


def keep_freed_memory() -> None:
    """Keep the memory of a worker's freed gradients, unless the user has tuned the allocator."""
    is_tuned = any(name.startswith("MALLOC_") for name in os.environ) or "malloc" in os.getenv("GLIBC_TUNABLES", "")
    if not is_tuned:
        _set(M_MMAP_THRESHOLD, MAX_MMAP_BYTES)
        _set(M_TRIM_THRESHOLD, MAX_TRIM_BYTES)


def map_large_blocks() -> None:
    """Allocate a server's large tensors with mmap, and everything else in a single arena.

    Lasting tensors among an optimizer's temporaries would fragment the heap, and waste up to half the shard's size.
    """
    _set(M_ARENA_MAX, 1)
    _set(M_MMAP_THRESHOLD, LARGE_BYTES)


@contextmanager
def reused_temporaries(bucket_bytes: int, threads: int) -> Iterator[None]:
    """Let the allocator reuse an optimizer's temporary tensors within the block, by suspending `map_large_blocks`.

    Use it only for an update that allocates nothing lasting. It halves the time of an Adam update.
    """
    _set(M_TRIM_THRESHOLD, min(TEMPORARIES * threads * bucket_bytes, MAX_TRIM_BYTES))
    _set(M_MMAP_THRESHOLD, min(bucket_bytes + LARGE_BYTES, MAX_MMAP_BYTES))
    try:
        yield
    finally:
        _set(M_MMAP_THRESHOLD, LARGE_BYTES)


def _set(option: int, value: int) -> None:
    if (libc := _glibc()) is not None:
        libc.mallopt(option, value)


@cache
def _glibc() -> ctypes.PyDLL | None:
    """Return glibc, if this process uses it. Calls through PyDLL keep the GIL, which a busy server returns late."""
    return ctypes.PyDLL(None) if platform.libc_ver()[0] == "glibc" else None
