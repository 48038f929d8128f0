"""Refused requests raise a server's peak memory by less than 64 MiB."""

import os
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.attackers import ATTACKS, LARGE, Target
from paceline_core.lifecycle.launch import Role
from paceline_credentials import files as credential_files
from tests.support.inprocess import ID, launch
from tests.support.runs import eventually

MOST_MIB = 64
# A server that makes nobody wait (paceline/base/transport/source_penalties.py), so that all of it is served, and much at once.
SERVER = """
import runpy
from paceline.training.control import acceptor
acceptor.FREE_SHORT = 10**9
runpy.run_module("paceline.server", run_name="__main__")
"""
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="machine: no /proc")]


@pytest.fixture(scope="module", params=[pytest.param("plain", marks=pytest.mark.sweep), "TLS"])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, Target]]:
    """Yield a parameter server's process id and the attacker's view of it."""
    folder = tmp_path_factory.mktemp("credentials")
    credential_files.write(folder, "test", ["ps-0"], 2)
    tls = {"tls": str(folder / "ps-0")} if request.param == "TLS" else {}
    with socket.create_server(("127.0.0.1", 0), backlog=512) as wire, socket.create_server(("127.0.0.1", 0)) as web:
        server_launch = launch(
            Role.SERVER, listen=f"fd:{wire.fileno()}", metrics=f"fd:{web.fileno()}", workers=2, **tls
        )
        process = subprocess.Popen(
            [sys.executable, "-c", SERVER],
            env=os.environ | {"OMP_NUM_THREADS": "1"} | server_launch.to_environment(),
            pass_fds=(wire.fileno(), web.fileno()),
        )
        address, metrics = (f"127.0.0.1:{s.getsockname()[1]}" for s in (wire, web))
    try:
        target = Target(address, metrics, bytes.fromhex(ID), str(folder / "worker-1") if tls else None)
        urllib.request.urlopen(f"http://{metrics}/status", timeout=200).close()  # Waits until the server has loaded.
        honest = target.store()  # without it worker 1 would be lost
        yield process.pid, target
        honest.close()
    finally:
        process.terminate()
        code = process.wait(timeout=30)
    assert code == 0


def mib(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def attempts(name: str) -> int:
    """Return how often to repeat an attack: at least twice the connection limit, and more in `make sweep`."""
    many = 50 if name in LARGE else 500 if name == "HTTP idle" else 1500
    if "PACELINE_SWEEP" not in os.environ:
        return many // 3
    return 10_000 if name == "idle connections" else many


@pytest.mark.scalable
@pytest.mark.parametrize("name", ATTACKS)
@pytest.mark.real_start
@pytest.mark.sweep_except(
    "TLS-HELLO of 16 MiB of empty lists",
    "TLS-STORE that declares 4 GiB",
    "TLS-slow bytes",
    "TLS-TLS without a certificate",
    "TLS-HTTP /trace",
    "TLS-HTTP idle",
)
def test_attack_grows_server_by_under_64_mib(server: tuple[int, Target], name: str) -> None:
    pid, target = server
    Path(f"/proc/{pid}/clear_refs").write_text("5")  # the peak is counted from now on
    before = mib(pid, "VmRSS")
    for _ in range(attempts(name)):
        ATTACKS[name](target)
    grown = mib(pid, "VmHWM") - before
    target.close()
    print(f"{name}: {grown:.1f} MiB after {attempts(name)} attempts")
    assert grown < MOST_MIB
    eventually(lambda: len(os.listdir(f"/proc/{pid}/task")) < 50)
