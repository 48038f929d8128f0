"""Keep the memory of freed gradients in the process.

Each step frees and allocates its gradients again. glibc returns large blocks to the kernel, which must then fault in
and clear every page in the next step.
"""

import ctypes
import os
import platform

M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
TRIM_BYTES = (1 << 31) - 1  # The largest value that mallopt takes.
MMAP_BYTES = 32 << 20  # The largest value that glibc accepts.


def keep_freed_memory() -> None:
    """Raise glibc's thresholds for returning memory, unless the user has tuned its allocator."""
    is_tuned = any(name.startswith("MALLOC_") for name in os.environ) or "malloc" in os.getenv("GLIBC_TUNABLES", "")
    if is_tuned or platform.libc_ver()[0] != "glibc":
        return
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, MMAP_BYTES)
    libc.mallopt(M_TRIM_THRESHOLD, TRIM_BYTES)
