"""The simulated device is as strict as CUDA about streams, pinned memory and peers."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.runs import LONGEST_SECONDS, environment

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_device")]

STREAMS = """
import json, torch
main, side = torch.sim.current_stream(), torch.sim.Stream()

def upload(is_safe):
    pinned = torch.ones(2).pin_memory()
    pinned.to("sim", non_blocking=True)
    (main if is_safe else side).synchronize()
    pinned.zero_()

def download(is_safe):
    with torch.sim.stream(side):
        pinned = torch.ones(2, device="sim").to("cpu", non_blocking=True)
    if is_safe:
        main.wait_stream(side)
    main.synchronize()
    if pinned.tolist() != [1, 1]:
        raise RuntimeError("garbage")

def use(is_safe):
    tensor = torch.ones(2, device="sim")
    if is_safe:
        side.wait_stream(main)
    with torch.sim.stream(side):
        tensor.add_(1)
    tensor.record_stream(side)

def free(is_safe):
    tensor = torch.ones(2, device="sim")
    side.wait_stream(main)
    with torch.sim.stream(side):
        tensor.add_(1)
    if is_safe:
        tensor.record_stream(side)
    del tensor
    torch.ones(2, device="sim")

def problem(case, is_safe):
    try:
        case(is_safe)
        torch.sim.synchronize()
    except RuntimeError as error:
        torch.sim.errors.clear()
        return str(error).removeprefix("sim error: ")

print(json.dumps({case.__name__: [problem(case, True), problem(case, False)] for case in (upload, download, use, free)}))
"""


def test_races_between_streams_and_the_host_are_errors() -> None:
    done = subprocess.run([sys.executable, "-c", STREAMS], capture_output=True, text=True, timeout=LONGEST_SECONDS)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "upload": [None, "pinned memory was changed before its upload had ended"],
        "download": [None, "garbage"],
        "use": [None, "a stream uses memory of another stream without waiting for it"],
        "free": [None, "freed memory is reused while another stream may use it; call record_stream"],
    }


PEERS = """
import datetime, os, signal, sys, threading, torch, torch.distributed as dist
rank = int(sys.argv[1])
store = dist.FileStore(sys.argv[2], 2)
store.set(f"started-{rank}", "")
store.wait(["started-0", "started-1"])
dist.init_process_group("simccl", store=store, rank=rank, world_size=2, timeout=datetime.timedelta(seconds=4))
tensor = torch.full((2,), rank + 1.0, device="sim")
if rank == 1:
    store.wait(["ran ahead"])
dist.all_reduce(tensor)
result = torch.cat([tensor.mul_(2), tensor + 1]).flip(0)
store.set("ran ahead", "")
print(result.tolist(), flush=True)
if rank == 1:
    os._exit(0)
signal.signal(signal.SIGTERM, lambda *_: print("handled", flush=True))
dist.all_reduce(tensor)
waits = torch.sim.Event()
waits.record()
print(waits.query(), flush=True)
threading.Timer(1.0, os.kill, (os.getpid(), signal.SIGTERM)).start()
print(tensor.tolist())
"""


def test_host_runs_ahead_and_a_dead_peer_is_silent_until_the_abort(tmp_path: Path) -> None:
    survivor, peer = (
        subprocess.Popen(
            [sys.executable, "-c", PEERS, str(rank), str(tmp_path / "store")],
            env=environment() | {"GLOO_SOCKET_IFNAME": "lo"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in range(2)
    )
    assert peer.communicate(timeout=LONGEST_SECONDS)[0] == "[7.0, 7.0, 6.0, 6.0]\n"
    output, errors = survivor.communicate(timeout=LONGEST_SECONDS)
    assert (survivor.returncode, output) == (-signal.SIGABRT, "[7.0, 7.0, 6.0, 6.0]\nFalse\n"), errors
    assert "collective operation timeout" in errors
