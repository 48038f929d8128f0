"""Endpoints support IPv4 and IPv6, and detect vanished peers."""

import json
import os
import shutil
import socket
import subprocess
import sys
import urllib.request

import pytest

from paceline.base.transport import endpoint, listening
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.http_pages import serve
from paceline.training.control.acceptor import Acceptor
from paceline_core.lifecycle.launch import Role
from paceline_core.spec import Level
from tests.support.inprocess import ID, launch

TRAINING = bytes.fromhex(ID)


def has(host: str) -> bool:
    try:
        socket.create_server((host, 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has("::1"), reason="machine: no IPv6 on the loopback interface")


@pytest.mark.parametrize(
    ("listen", "connect"),
    [
        ("127.0.0.1:0", "127.0.0.1"),
        ("0.0.0.0:0", "127.0.0.1"),
        ("localhost:0", "localhost"),
        pytest.param("[::1]:0", "[::1]", marks=needs_ipv6),
        pytest.param("[::]:0", "[::1]", marks=needs_ipv6),
        ("[::]:0", "127.0.0.1"),
    ],
)
def test_acceptor_and_metrics_serve_ipv4_and_ipv6(listen: str, connect: str) -> None:
    instruments = metrics.of_server("t", 0, Level.DETAILED)
    acceptor = Acceptor(launch(Role.SERVER, listen=listen), {"store": answer}, instruments)
    acceptor.open()
    port = acceptor.address.rpartition(":")[2]
    channel = endpoint.connect(f"{connect}:{port}", TRAINING, "ps-0", None, 0, 10)
    assert channel.introduce(Header(FrameKind.HELLO, TRAINING), {"role": "worker", "channel": "store"}) == {
        "welcome": True
    }
    channel.close()
    acceptor.close()

    web = serve(listen, instruments, {"/status": lambda: {"here": True}})
    with urllib.request.urlopen(f"http://{connect}:{web.server_address[1]}/status", timeout=10) as page:
        assert json.load(page) == {"here": True}
    web.shutdown()
    web.server_close()


def answer(channel: Channel, hello: Header, request: dict[str, object]) -> None:
    channel.send_json(Header(FrameKind.READY, channel.training), {"welcome": True})


@pytest.mark.parametrize("listen", ["127.0.0.1:0", pytest.param("[::1]:0", marks=needs_ipv6)])
def test_acceptor_reports_a_reachable_address(listen: str) -> None:
    acceptor = Acceptor(launch(Role.SERVER, listen=listen), {}, metrics.of_server("t", 0, Level.DETAILED))
    endpoint.connect(acceptor.address, TRAINING, "ps-0", None, 0, 10).close()
    acceptor.close()


def test_wildcard_falls_back_to_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with listening.listen("[::]:0") as listener:
        assert listener.family == socket.AF_INET
        socket.create_connection(("127.0.0.1", listener.getsockname()[1])).close()


VANISHED = """
import socket, subprocess
from paceline.base.transport import listening, channel
from paceline_core.errors import PeerLost

def loopback(state):
    subprocess.run(["ip", "link", "set", "lo", state], check=True)

loopback("up")
channel.KEEP_IDLE_SECONDS = channel.KEEP_INTERVAL_SECONDS = 1
with socket.create_server(("127.0.0.1", 0)) as listener:
    other = socket.create_connection(listener.getsockname())
    connection, _ = listener.accept()
ours = channel.Channel(connection, bytes(16), "worker-1", timeout=20)
loopback("down")
try:
    ours.header(idle=True)
except PeerLost as error:
    print(error, "|", isinstance(error.__cause__, TimeoutError))
"""


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs a network namespace, and so root")
@pytest.mark.cluster
def test_idle_wait_ends_when_peer_machine_vanishes() -> None:
    """The error must count as a broken connection, which is retried, and not as a timeout."""
    done = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", VANISHED], capture_output=True, text=True, timeout=60
    )
    assert done.stdout == "the connection to worker-1 broke: [Errno 110] Connection timed out | False\n", done.stderr


def test_keepalive_probes_start_after_ten_seconds() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        channel = Channel(socket.create_connection(listener.getsockname()), TRAINING, "ps-0", 10)
        assert channel.connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 10
        channel.close()
