"""An address that reconnects too often is rate-limited, without locking out honest peers."""

import socket
import threading
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.attackers import ATTACKS, Target
from paceline.base.transport import endpoint, source_penalties
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.source_penalties import (
    LONGEST_SECONDS,
    MAX_ADDRESSES,
    PER_SECOND,
    SOON_SECONDS,
    SourcePenalties,
)
from paceline.diagnosis.telemetry import metrics
from paceline.training.control import acceptor
from paceline_core.lifecycle.launch import Role
from paceline_core.spec import Level
from paceline_credentials import files as credential_files
from tests.support.inprocess import ID
from tests.support.runs import eventually
from tests.support.strangers import counted
from tests.support.trainer.ring import launch

FREE = 8


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@given(st.lists(st.tuples(st.sampled_from("ab"), st.floats(0, 0.5), st.floats(0, 2 * SOON_SECONDS)), max_size=300))
def test_each_address_is_rate_limited(arrivals: list[tuple[str, float, float]]) -> None:
    clock = Clock()
    penalties, served = SourcePenalties(FREE, clock), {"a": 0, "b": 0}
    began = clock.now
    for address, pause, lived in arrivals:
        clock.now += pause
        wait = penalties.seconds(address)
        assert wait is None or 0 <= wait <= LONGEST_SECONDS
        if wait is not None:
            clock.now += wait
            penalties.ended(address, lived)
            served[address] += lived < SOON_SECONDS
    assert all(many <= FREE + 1 + PER_SECOND * (clock.now - began) + 1e-6 for many in served.values())


def test_penalty_expires_and_spares_other_addresses() -> None:
    clock = Clock()
    penalties = SourcePenalties(FREE, clock)
    for _ in range(1000):  # at once, as with many threads
        penalties.ended("a", 0.0)
    assert penalties.seconds("a") is None
    assert penalties.seconds("b") == 0
    clock.now += 1 / PER_SECOND
    assert penalties.seconds("a") == pytest.approx(LONGEST_SECONDS)
    clock.now += LONGEST_SECONDS
    assert penalties.seconds("a") == 0


def test_tracked_addresses_are_bounded() -> None:
    penalties = SourcePenalties(0)
    for number in range(2 * MAX_ADDRESSES):
        penalties.ended(str(number), 0.0)
    assert len(penalties._ended) == MAX_ADDRESSES


@pytest.mark.parametrize("attack", ["TLS without a certificate", "STORE that waits for ever"])
def test_honest_peer_connects_from_an_attackers_address(
    attack: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "FREE_SHORT", 1)
    monkeypatch.setattr(source_penalties, "LONGEST_SECONDS", 0.3)  # so that four attackers fill the bucket
    credential_files.write(tmp_path, "test", ["ps-0"], 2)
    instruments = metrics.of_server("t", 0, Level.DETAILED)
    served: list[Channel] = []

    def serve(channel: Channel, *_: object) -> None:
        served.append(channel)
        channel.send_json(Header(FrameKind.READY, bytes.fromhex(ID)), {})
        channel.header()

    server_launch = launch(Role.SERVER, listen="127.0.0.1:0", tls=str(tmp_path / "ps-0"))
    server = acceptor.Acceptor(server_launch, {"store": serve}, instruments)
    server.open()
    over = threading.Event()

    def harass() -> None:
        target = Target(server.address, "", bytes.fromhex(ID), str(tmp_path / "worker-1"))
        while not over.wait(0.001):
            try:
                ATTACKS[attack](target)
            except Exception:  # it is refused
                pass

    attackers = [threading.Thread(target=harass) for _ in range(4)]
    try:
        for thread in attackers:
            thread.start()
        until = time.monotonic() + 30
        while "penalty" not in counted(instruments) and time.monotonic() < until:
            time.sleep(0.05)
        assert "penalty" in counted(instruments)
        before = len(served), time.monotonic()
        channel = endpoint.connect(server.address, bytes.fromhex(ID), "ps-0", str(tmp_path / "worker-0"), 60, 30)
        channel.introduce(Header(FrameKind.HELLO, bytes.fromhex(ID)), {"role": "worker", "channel": "store"})
        assert len(served) - before[0] <= 4 + 2 * PER_SECOND * (time.monotonic() - before[1])
        channel.close()
    finally:
        over.set()
        for thread in attackers:
            thread.join()
        server.close()


def test_penalized_connections_use_bounded_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "MAX_UNIDENTIFIED", 8)
    monkeypatch.setattr(acceptor, "HELLO_SECONDS", 0.01)
    monkeypatch.setattr(SourcePenalties, "seconds", lambda *_: 600.0)
    credential_files.write(tmp_path, "test", ["ps-0"], 1)
    server = acceptor.Acceptor(
        launch(Role.SERVER, listen="127.0.0.1:0", tls=str(tmp_path / "ps-0")),
        {},
        metrics.of_server("t", 0, Level.DETAILED),
    )
    before = threading.active_count()
    server.open()
    host, port = server.address.split(":")
    silent = [socket.create_connection((host, int(port))) for _ in range(100)]
    eventually(lambda: counted(server._metrics).get("crowded", 0) >= 92)
    eventually(lambda: threading.active_count() <= before + 1 + 8)
    server.close()
    eventually(lambda: threading.active_count() <= before)
    for each in silent:
        each.close()
