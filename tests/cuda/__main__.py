"""Run the tests of this folder, or any command, on this machine's GPUs or else on the mock of CUDA.

`python -m tests.cuda [--OPTION ...]` runs the tests with these options of pytest, and `python -m tests.cuda COMMAND...`
runs a command.
"""

import ctypes
import os
import sys
from pathlib import Path

from tests.cuda import mock

FOLDER = Path(__file__).parent


def gpu_count() -> int:
    """Return the number of visible GPUs, according to NVIDIA's driver."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return 0
    count = ctypes.c_int()
    return count.value if driver.cuInit(0) == 0 and driver.cuDeviceGetCount(ctypes.byref(count)) == 0 else 0


def pytest_command(options: list[str]) -> list[str]:
    """Return the command that runs the tests on all cores, in their order, and prints each result at once."""
    processes = max(2, len(os.sched_getaffinity(0)) * 2 // 3)  # A test has several processes, which often wait.
    parallel = ["-n", str(processes), "--dist=load", "--maxschedchunk=1"]
    return [sys.executable, "-m", "pytest", "-vv", "-p", "tests.cuda.progress", *parallel, *options, str(FOLDER)]


def main(words: list[str]) -> None:
    command = words if words and not words[0].startswith("-") else pytest_command(words)
    if count := gpu_count():
        print(f"using this machine's {count} GPUs", file=sys.stderr)
        os.environ.setdefault("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(count))))
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # cuBLAS needs it for repeatable results.
    else:
        os.environ.update(mock.variables(mock.build(), os.environ))
    os.execvp(command[0], command)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except mock.BuildError as error:
        sys.exit(str(error))
