"""A worker on a vanished machine is lost even if its connections look open; a quiet worker is not."""

import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from paceline.base.transport.channel import SOON, Channel
from paceline.training.backends.all_reduce.coordinator import Coordinator
from paceline.training.control import worker_loss
from paceline.training.control.membership import Membership
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.launch import Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_credentials import files as credential_files
from tests.support.faults import kinds, machine
from tests.support.trainer.messages import reported_step
from tests.support.trainer.ring import WORKERS, launch

GRACE_SECONDS = Timeouts.worker_grace
CUT_OFF_SECONDS = Timeouts.cut_off


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr("paceline.training.control.membership.time.monotonic", lambda: now[0])
    return now


def connected_membership(incarnation: int = 1) -> Membership:
    """Return a membership whose worker 0 has gradient and report connections."""
    membership = Membership(2, 600, replaced=True)
    for _ in range(2):
        membership.connected(0, incarnation)
    membership.reports_opened(0, incarnation)
    return membership


def test_worker_without_report_connection_is_lost(now: list[float]) -> None:
    membership = connected_membership()
    membership.reports_closed(0, 1, has_vanished=False)
    membership.disconnected(0)
    now[0] += GRACE_SECONDS - 1
    assert membership.overdue() == []
    membership.connected(0, 1)
    now[0] += 2
    assert membership.overdue() == [0], "another connection is no sign of life of the one for reports"
    for _ in range(2):
        membership.disconnected(0)
    now[0] += 100
    assert membership.overdue() == [], "it is named once"


def test_vanished_machine_gets_no_grace_period(now: list[float]) -> None:
    membership = connected_membership()
    membership.disconnected(0)
    membership.reports_closed(0, 1, has_vanished=True)
    assert membership.overdue() == [0]
    membership.connected(0, 1)
    assert membership.absent() == set(), "it was only cut off"


def test_reopened_report_connection_keeps_worker_alive(now: list[float]) -> None:
    membership = connected_membership()
    membership.reports_closed(0, 1, has_vanished=False)
    now[0] += GRACE_SECONDS - 1
    membership.reports_opened(0, 1)
    now[0] += 100
    assert membership.overdue() == []


def test_old_connection_does_not_affect_replacement(now: list[float]) -> None:
    membership = connected_membership()
    membership.connected(0, 2)
    membership.reports_opened(0, 2)
    membership.reports_closed(0, 1, has_vanished=False)
    now[0] += 100
    assert membership.overdue() == []
    membership.reports_closed(0, 2, has_vanished=False)
    now[0] += 100
    assert membership.overdue() == [0]
    membership.connected(0, 3)
    assert membership.absent() == set(), "it does not report yet, and need not"


@pytest.mark.parametrize(
    ("away", "vanish", "trains_until", "lost_after"),
    [
        ([1], True, 0, GRACE_SECONDS),
        ([1], False, 0, GRACE_SECONDS),
        ([1], True, 3, GRACE_SECONDS),  # Earlier steps are reported late.
        ([1], True, 100, 100 + GRACE_SECONDS),  # the coordinator alone is cut off from it
        (range(WORKERS), True, 0, CUT_OFF_SECONDS),  # and from all
        (range(WORKERS), False, 0, GRACE_SECONDS),  # they have ended
    ],
)
def test_coordinator_waits_longer_when_partitioned(
    now: list[float], away: Sequence[int], vanish: bool, trains_until: int, lost_after: float
) -> None:
    coordinator = Coordinator(launch(Role.COORDINATOR))
    for worker in range(WORKERS):
        coordinator.membership.connected(worker, 0)
    for worker in away:
        coordinator.membership.disconnected(worker, vanish)
    began = now[0]

    def looks() -> None:
        while now[0] < began + 1000:
            worker_loss.poll(coordinator.membership, coordinator.plane.situation, coordinator)
            now[0] += 1
            if now[0] <= began + trains_until:
                row = reported_step(step=int(now[0]))
                coordinator.statistics.report(0, [row], {})

    with pytest.raises(PeerLost, match=f"worker-{away[0]} was lost"):
        looks()
    assert now[0] - began == lost_after
    coordinator.acceptor.close()


def test_report_channel_has_a_short_keepalive(monkeypatch) -> None:
    ours, theirs = socket.create_server(("127.0.0.1", 0)), socket.socket()
    theirs.connect(ours.getsockname())
    channel = Channel(ours.accept()[0], bytes(16), "worker-0", 10)
    with monkeypatch.context() as patch:
        patch.delattr(socket, "TCP_USER_TIMEOUT", raising=False)  # As in some of conda's builds of Python.
        channel.notice_soon()
    idle, interval, probes = SOON
    assert channel.connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == interval
    if sys.platform == "linux":
        limit = channel.connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        assert limit == 1000 * (idle + interval * probes) == 5000
    for each in (channel, theirs, ours):
        each.close()


WAITS = """
import sys, threading, time
from paceline.base.transport import listening, endpoint
from paceline.base.transport.tls_contexts import ServerContext
from paceline_core.errors import PeerLost
folder, listener, training = sys.argv[1], listening.listen("127.0.0.1:0"), bytes(16)
def connects():
    threading.here = endpoint.connect(endpoint.address_of(listener), training, "ps-0", folder + "/worker-0", 10, 10)
threading.Thread(target=connects).start()
channel, _ = endpoint.shake_hands(endpoint.secured(listener.accept()[0], ServerContext(folder + "/ps-0")), training)
channel.notice_soon()
print("ready", flush=True)
began = time.monotonic()
try: channel.header(idle=True)
except PeerLost: print(time.monotonic() - began, channel.has_vanished)
"""


@pytest.mark.slow
@pytest.mark.cluster
def test_unresponsive_machine_is_detected_in_seconds(tmp_path: Path) -> None:
    if "cut" not in kinds():
        pytest.skip("this user has no namespaces")
    credential_files.write(tmp_path / "tls", "test", ["ps-0"], 1)
    with machine(tmp_path, None) as here:
        command = here.inside(sys.executable, "-c", WAITS, str(tmp_path / "tls"))
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            here.do("iptables", "--append", "INPUT", "--protocol", "tcp", "--jump", "DROP")
            seconds, vanished = process.stdout.readline().split()
    assert vanished == "True"
    assert 3 < float(seconds) < 35, "the short keep-alive applies, and not the ordinary one of 40 s"
