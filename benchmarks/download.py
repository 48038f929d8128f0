"""Measure the client's peak memory while it downloads a result of 2 GB from a local S3 server. One run."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support import s3
from tests.support.pod_results import Pods

SIZE = 2_000_000_000
# A child's ru_maxrss starts at its parent's, so the client reports its own peak, in kB.
CLIENT = """
import re, sys
from paceline import cli
assert cli.main(sys.argv[1:]) == 0
print(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1])
"""


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    if not s3.PROGRAM.exists():
        yield f"Not measured: {s3.NONE_HERE}"
        return
    with tempfile.TemporaryDirectory() as name, s3.running(Path(name)) as server:
        bucket = server.bucket()
        pod = Pods(Path(name), server.folder / bucket).start(0, workers=1)  # The server keeps objects as files.
        model = pod.folder / "model.bin"
        with model.open("wb") as file:
            file.truncate(SIZE)
        pod.ends()
        command = [sys.executable, "-c", CLIENT, "download", f"s3://{bucket}/train", "-o", f"{name}/target"]
        began = time.monotonic()
        output = subprocess.check_output(command, env=os.environ | server.environment(), text=True)
        seconds = time.monotonic() - began
        size = Path(name, "target", model.name).stat().st_size
    yield "| downloaded (GB) | time (s) | peak memory (MB) |"
    yield "|---|---|---|"
    yield f"| {size / 1e9:g} | {seconds:.0f} | {int(output.split()[-1]) * 1024 / 1e6:.0f} |"
