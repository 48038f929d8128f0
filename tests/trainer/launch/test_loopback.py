"""A local run listens only on the loopback interface."""

import ipaddress
import subprocess
import sys

import psutil
import pytest

from tests.support.runs import LONGEST_SECONDS, environment, eventually

pytestmark = pytest.mark.slow
SCRIPT = """
import os, socket, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(torch.ones(1))
own = dist.TCPStore(socket.gethostname(), 0, 1, True)
dist.TCPStore(socket.gethostname(), own.port, is_master=False).set("key", "value")
assert own.get("key") == b"value"
open("nccl", "a").write(os.environ.get("NCCL_SOCKET_IFNAME", ""))
open(f"ready-{dist.get_rank()}", "w").write(str(own.port))
while not os.path.exists("continue"):
    time.sleep(0.05)
dist.destroy_process_group()
"""
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
LAUNCHES = {
    "torchrun": (2, ["--workers=2", "--", *TORCHRUN]),
    "standalone": (1, ["--", *TORCHRUN, "--standalone"]),
    "own rendezvous": (2, ["--workers=2", "--", sys.executable]),
    "Paceline": (2, ["--workers=2", "--strategy=AllReduce"]),
}


@pytest.mark.sweep_except("torchrun")
@pytest.mark.parametrize("launch", LAUNCHES)
def test_every_listening_socket_of_a_local_run_is_on_loopback(tmp_path, launch):
    ranks, words = LAUNCHES[launch]
    (tmp_path / "train.py").write_text(SCRIPT)
    variables = {name: value for name, value in environment().items() if not name.endswith("_SOCKET_IFNAME")}
    command = [sys.executable, "-m", "paceline.cli", "run", "--run-dir=run", *words, "train.py"]
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.DEVNULL) as run:
        try:
            eventually(lambda: run.poll() is not None or len(ports_in(tmp_path)) == ranks)
            assert run.poll() is None
            runner = psutil.Process(run.pid)
            sockets = [each for process in (runner, *runner.children(True)) for each in process.net_connections()]
        finally:
            (tmp_path / "continue").touch()
        assert run.wait(LONGEST_SECONDS) == 0
    listening = {each.laddr for each in sockets if each.status in (psutil.CONN_LISTEN, psutil.CONN_NONE)}
    assert {address.port for address in listening} > ports_in(tmp_path)
    assert [address for address in listening if not ipaddress.ip_address(address.ip).is_loopback] == []
    assert (tmp_path / "nccl").read_text().startswith("lo")


def ports_in(folder):
    return {int(text) for file in folder.glob("ready-*") if (text := file.read_text())}
