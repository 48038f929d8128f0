"""Mutated frames from a peer with a valid certificate change no weights, and every refusal is accounted for.

The sender is a worker that has left, so none of its gradients is valid. Each sequence has its own connection and ends
with a frame that no connection accepts, which forces an outcome. Sequences that reach new lines of the server are
mutated further. `make sweep` sends 100,000 frames, a quarter on each kind of connection, and `pytest` a sample.
"""

import logging
import os
import random
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Self

import psutil
import pytest
import torch

from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.training.backends.parameter_server.server import worker_connections
from paceline.training.backends.parameter_server.service import ParameterService
from paceline.training.control import membership
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.control.collectives.store_client import StoreClient
from paceline_core.errors import PacelineError
from paceline_core.lifecycle.launch import Role
from paceline_credentials import files as credential_files
from tests.support.inprocess import Cutting, Served, Trainee, equal, launch, train
from tests.support.mutations import TRAINING, Frame, Mutator, frames
from tests.support.runs import eventually
from tests.support.seeds import chosen_seed
from tests.support.strangers import counted

pytestmark = pytest.mark.slow

SAMPLE, SWEEP = 160, int(os.environ.get("PACELINE_SWEEP", "25000"))  # frames on a kind of connection
STEPS, WIDTH = 40, 4  # of the honest worker meanwhile; its layer
MEMORY_BYTES = 64 << 20
SAID_SECONDS = 5.0
SOURCE = f"{os.sep}paceline{os.sep}"
PROBE = Header(FrameKind.READY, TRAINING).pack()  # in no row of the table
Sequence_ = list[Frame]


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("credentials")
    credential_files.write(folder, "test", ["ps-0", "ps-1"], 2)
    return folder


@pytest.fixture(scope="module")
def recorded() -> dict[str, list[Sequence_]]:
    """Return what honest processes send, by kind of connection: HELLO, then the frames."""
    first = Served(shards=2, gradients={"maxNorm": 1.0})
    relay = Cutting(first.address, random.Random(0), cuts=0)
    more: dict[str, Any] = {"shards": 2, "gradients": {"maxNorm": 1.0}}
    second = Served(ordinal=1, addresses=relay.address, **more)
    trainee = Trainee(f"{relay.address},{second.address}", WIDTH, has_table=True, **more)
    trainee.steps(range(2))
    trainee.optimizer.state_dict()
    use_the_store(launch(Role.WORKER, relay.address))
    trainee.weights()
    for server in (first, second):
        server.thread.join(20)
    relay.close()
    found: dict[str, list[Sequence_]] = {}
    for sent in relay.sent:
        conversation = frames(bytes(sent))
        name = next(n for n in NAMES if f'"channel":"{n}"'.encode() in conversation[0][1])
        found.setdefault(name, []).append(conversation)
    assert {FrameKind.PUSH, FrameKind.PULL, FrameKind.ROWS} <= {header.kind for header, _ in found["lane"][0]}
    return found


NAMES = ("lane", "report", "store", "orders", "arrivals")


def use_the_store(worker_launch: Any) -> None:
    keys, client = RendezvousStore(worker_launch), StoreClient(worker_launch)
    keys.set("a", "b")
    keys.get("a")
    keys.wait(["a"])
    keys.check(["a", "c"])
    keys.add("n", 2)
    keys.compare_set("a", "b", "c")
    keys.num_keys()
    keys.delete_key("a")
    keys.close()
    client.gather("mean", "1")
    client.first("seed", "2", "shard")
    client.differs_from("order", "x")
    client.close(leave=False)


class Attacker:
    """A client that sends each sequence on its own connection and records the outcome."""

    def __init__(self, address: str, credentials: Path, instruments: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.address, self.tls, self.metrics = address, str(credentials), instruments
        self.came_to: Counter[str] = Counter()
        self.gone, self.unsaid = 0, list[bytes]()
        is_broken = Channel.is_broken

        def noticed(channel: Channel) -> bool:
            found = is_broken(channel)
            self.gone += found
            return found

        monkeypatch.setattr(Channel, "is_broken", noticed)

    def send(self, sequence: Sequence[bytes]) -> None:
        before, gone = self.refused, self.gone
        channel = endpoint.connect(self.address, TRAINING, "ps-0", self.tls, 0, 10)
        try:
            for frame in (*sequence, PROBE):
                channel.connection.sendall(frame)
            socket.socket.shutdown(channel.connection, socket.SHUT_WR)
        except OSError:
            pass  # it was ended before
        got_error = self._told(channel)
        channel.close()
        limit = time.monotonic() + SAID_SECONDS  # TLS tells of an end before the server counts it
        while not got_error and (self.refused, self.gone) == (before, gone) and time.monotonic() < limit:
            time.sleep(0.001)
        kind = (
            "refused" if self.refused > before else "told" if got_error else "gone" if self.gone > gone else "nothing"
        )
        self.came_to[kind] += 1
        if kind == "nothing":
            self.unsaid.append(b"".join(sequence)[:200])

    def _told(self, channel: Channel) -> bool:
        """Read until the connection closes, and return whether the last frame was an error."""
        last = None
        try:
            while True:
                header = channel.header()
                channel.skip(header)
                last = header.kind
        except EOFError:
            return last is FrameKind.ERROR
        except PacelineError as error:
            if isinstance(error.__cause__, TimeoutError):
                raise  # it is not ended
            return last is FrameKind.ERROR

    @property
    def refused(self) -> float:
        return sum(counted(self.metrics).values())


@pytest.fixture
def attacked(credentials: Path, monkeypatch: pytest.MonkeyPatch) -> "Iterator[Attacked]":
    monkeypatch.setattr(membership, "PRESENCE_SECONDS", 0.01)
    monkeypatch.setattr(worker_connections, "PRESENCE_SECONDS", 0.01)
    found = Attacked(credentials, monkeypatch)
    yield found
    found.honest.vanish()
    found.served.stop()


class Attacked:
    """A training of two workers, one of which has left after its first step."""

    def __init__(self, credentials: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.served = Served(workers=2, tls=str(credentials / "ps-0"))
        more: dict[str, Any] = {"workers": 2}
        tls = [str(credentials / f"worker-{rank}") for rank in range(2)]
        other = threading.Thread(
            target=lambda: self._leave(
                Trainee(self.served.address, WIDTH, has_table=True, ordinal=1, tls=tls[1], **more)
            )
        )
        other.start()
        self.honest = Trainee(self.served.address, WIDTH, has_table=True, tls=tls[0], **more)
        self.honest.steps(range(1))
        other.join(20)
        eventually(lambda: self.served.service.membership.left == {1})
        self.done = 1
        self.attacker = Attacker(
            self.served.address, credentials / "worker-1", self.served.service.metrics, monkeypatch
        )

    def _leave(self, trainee: Trainee) -> None:
        trainee.steps(range(1))
        trainee.session.leave()

    def step(self) -> None:
        """A step of the honest worker."""
        if self.done < STEPS:
            self.honest.steps(range(self.done, self.done + 1))
            self.done += 1

    def forget(self) -> None:
        """Drop the other worker's last push, which would make older pushes outdated."""
        self.served.service.connections._incoming.pop((0, 1), None)


def valid_join(frame: bytes) -> bool:
    """Return whether the frame is a JOIN or a replacement's HELLO, both of which are allowed."""
    try:
        header = Header.unpack(frame[:60])
    except (PacelineError, struct.error):
        return False
    return header.kind is FrameKind.JOIN or (header.kind is FrameKind.HELLO and header.incarnation > 0)


class Coverage:
    """The Paceline lines executed by threads that start inside this context."""

    def __init__(self) -> None:
        self.lines: set[tuple[CodeType, int]] = set()

    def __enter__(self) -> Self:
        threading.settrace(self._called)
        return self

    def __exit__(self, *_: object) -> None:
        threading.settrace(None)

    def _called(self, frame: FrameType, *_: object) -> Any:
        return self._ran if SOURCE in frame.f_code.co_filename else None

    def _ran(self, frame: FrameType, *_: object) -> Any:
        self.lines.add((frame.f_code, frame.f_lineno))
        return self._ran


def attack(attacker: Attacker, seeds: list[Sequence_], worker: int, count: int, step: Any, before: Any) -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    rng = random.Random(seed)
    mutator, process = Mutator(rng), psutil.Process()
    found = [[(replace(header, worker=worker), payload) for header, payload in each] for each in seeds]
    attacker.send([])  # from here on all threads of the server are there
    threads, began = threading.active_count(), process.memory_info().rss
    sent, steps = 0, 0
    with Coverage() as coverage:
        while sent < count:
            chosen = rng.choice(found)
            start = rng.randrange(1, len(chosen) + 1)
            mutated = [*chosen[:1], *mutator(chosen[start : start + rng.randrange(1, 9)])]
            if rng.random() < 0.1:
                mutated = mutator(chosen[: rng.randrange(1, 5)])
            before()
            packed, known = mutator.packed(mutated), len(coverage.lines)
            if mutated and not any(map(valid_join, packed)):
                attacker.send(packed)
                sent += len(mutated)
                if len(coverage.lines) > known:
                    found.append(mutated)
            if sent * (STEPS - 2) > steps * count:
                step()
                steps += 1
    grown = process.memory_info().rss - began
    print(f"{sent} frames, {len(coverage.lines)} lines, {len(found) - len(seeds)} sequences that came to new ones")
    print(f"sequences: {dict(attacker.came_to)}, {counted(attacker.metrics)}, {grown / 2**20:.0f} MiB more")
    assert attacker.unsaid == []
    assert attacker.came_to["refused"] > attacker.came_to.total() / 2
    assert grown < MEMORY_BYTES
    eventually(lambda: threading.active_count() <= threads + 1)


def long_and_short(test: Any) -> Any:
    sweep = pytest.param(SWEEP, marks=[pytest.mark.sweep, pytest.mark.slow], id="sweep")
    return pytest.mark.parametrize("count", [pytest.param(SAMPLE, id="sample"), sweep])(test)


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail the test if an error or a traceback is logged."""
    yield
    assert [r.getMessage() for r in caplog.records if r.exc_info or r.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("name", ["lane", "report", "store"])
@long_and_short
def test_fuzzed_worker_frames_change_no_weights(
    attacked: Attacked, recorded: dict[str, list[Sequence_]], name: str, count: int
) -> None:
    attack(attacked.attacker, recorded[name], 1, count, attacked.step, attacked.forget)
    while attacked.done < STEPS:
        attacked.step()
    assert attacked.served.service.statistics.version == STEPS
    found = attacked.honest.weights()
    attacked.served.thread.join(20)
    assert not attacked.served.thread.is_alive()
    assert attacked.served.error is None
    assert equal(found, alone())


def alone() -> dict[str, torch.Tensor]:
    plain = Served()
    found = train(plain.address, STEPS, WIDTH, has_table=True)
    plain.stop()
    return found


@long_and_short
def test_fuzzed_server_frames_apply_no_updates(
    credentials: Path, recorded: dict[str, list[Sequence_]], count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No push has arrived on shard 0, so no message from another shard can cause an update."""
    failures: list[Exception] = []
    monkeypatch.setattr(ParameterService, "fail", lambda _, error: failures.append(error))
    served = Served(shards=2, gradients={"maxNorm": 1.0}, tls=str(credentials / "ps-0"))
    service = served.service
    attacker = Attacker(served.address, credentials / "ps-1", service.metrics, monkeypatch)
    attack(attacker, recorded["arrivals"], 1, count, lambda: None, lambda: None)
    assert all(isinstance(error, PacelineError) for error in failures), failures
    assert (service.statistics.version, service.executors) == (0, {})
    served.stop()
