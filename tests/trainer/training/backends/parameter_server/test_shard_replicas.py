"""Each shard's replica on the next server stays identical to the shard."""

import itertools
import os
import random
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline.base.transport import endpoint
from paceline.base.transport.frames import FrameKind, Header
from paceline.training.backends.parameter_server.replication.replica_holder import ShardReplica
from paceline.training.backends.parameter_server.replication.replication import Replication
from paceline.training.backends.parameter_server.server.gradient_norm import REPLICATED
from paceline.training.backends.parameter_server.service import ParameterService
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import ID, Served, launch
from tests.support.runs import eventually
from tests.support.seeds import chosen_seed
from tests.support.sessions import new_session
from tests.support.trainer.between_steps import (
    empties_a_row,
    loads,
    network,
    nothing,
    optimizer_goes_back,
    replaces_data,
    train,
    writes_through_data,
    zeroes_momentum,
)

pytestmark = pytest.mark.slow

Serving = Callable[..., "Servers"]
Optimizer = Callable[[nn.Module], torch.optim.Optimizer]
CHECKPOINT = {"everySteps": 1000}
OPTIMIZERS: dict[str, Optimizer] = {
    "Adam": lambda model: torch.optim.Adam(model.parameters(), lr=0.01),
    "SGD with momentum": lambda model: torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9),
    "NAdam": lambda model: torch.optim.NAdam(model.parameters(), lr=0.01),
}


class Servers:
    """A group of replicated servers in threads of this process, with one worker."""

    def __init__(self, output: Path, shards: int, **more: Any) -> None:
        settings = {"shards": shards, "checkpoint": CHECKPOINT, "replication": 1, **more}
        sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(shards)]
        addresses = ",".join(f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets)
        self.served = [
            Served(
                output,
                addresses=addresses,
                ordinal=k,
                listen=f"fd:{os.dup(listener.fileno())}",
                replaced=True,
                **settings,
            )
            for k, listener in enumerate(sockets)
        ]
        for listener in sockets:
            listener.close()
        worker = launch(Role.WORKER, addresses, **settings)
        self.session = new_session(worker)

    def replication(self, ordinal: int) -> Replication:
        found = self.served[ordinal].service.replication
        assert found is not None
        return found

    def replicas(self, ordinal: int) -> dict[int, ShardReplica]:
        """Return the replicas of this server's shards."""
        return self.replication((ordinal + 1) % len(self.served))._holder.replicas

    def check_replicas_match(self) -> None:
        """Check that each replica equals its shard after applying its pending update."""
        for ordinal, served in enumerate(self.served):
            for pair, executor in served.service.executors.items():
                copy, steps = self.replicas(ordinal)[pair], self.session.exchanges[pair].number
                eventually(lambda e=executor, n=steps: e.version == n)  # type: ignore[misc]
                eventually(lambda c=copy, n=steps: (c.version, c.next_version) == (n - 1, n))  # type: ignore[misc]
                copy.settle(copy.next_version)
                assert copy.shard.state().keys() == executor.shard.state().keys()
                for name, tensor in executor.shard.state().items():
                    assert torch.equal(copy.shard.state()[name], tensor), (ordinal, name)
                assert copy.shard.optimizer_state() == executor.shard.optimizer_state()
                assert copy.untrained.held() == executor.untrained.held()

    def close(self) -> None:
        self.session.leave()
        for served in self.served:
            served.thread.join(30)
            assert not served.thread.is_alive()
            assert served.error is None


@pytest.fixture
def serving(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Servers]]:
    groups = list[Servers]()
    opened = []
    original = ParameterService._open
    monkeypatch.setattr(ParameterService, "_open", lambda service: (original(service), opened.append(service)))

    def start(shards: int, **more: Any) -> Servers:
        groups.append(Servers(tmp_path, shards, **more))
        # A starting server looks for server 0's probe, which is removed when server 0 stops.
        eventually(lambda: all(served.service in opened for served in groups[-1].served))
        return groups[-1]

    yield start
    for served in (served for servers in groups for served in servers.served):
        served.stop()


CHANGES = [nothing, loads, writes_through_data, replaces_data, empties_a_row, optimizer_goes_back]


@pytest.mark.parametrize(("after", "optimizer"), [*itertools.product(CHANGES, OPTIMIZERS), (zeroes_momentum, "Adam")])
def test_replica_follows_changes_between_steps(serving: Serving, after: Any, optimizer: str) -> None:
    servers = serving(3)
    model = network()
    trained = OPTIMIZERS[optimizer](model)
    servers.session.add(model, trained)
    train(model, trained, after, 0)
    servers.check_replicas_match()
    servers.close()


class Sparse(nn.Module):
    """A model with a rarely used layer, a half-precision parameter, a frozen parameter and buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm = nn.Linear(30, 40), nn.BatchNorm1d(40)
        self.rare, self.small = nn.Linear(40, 40), nn.Parameter(torch.ones(40, dtype=torch.bfloat16))
        self.frozen = nn.Parameter(torch.ones(40), requires_grad=False)

    def forward(self, x: torch.Tensor, rare: bool) -> torch.Tensor:
        y = self.norm(self.first(x)) * self.small.float() * self.frozen
        return self.rare(y) if rare else y


@pytest.mark.parametrize("limit", [None, 0.1])
def test_replica_handles_missing_nonfinite_and_clipped_gradients(serving: Serving, limit: float | None) -> None:
    servers = serving(2, gradients={"maxNorm": limit, "connections": 2})
    torch.manual_seed(5)
    model = Sparse()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    servers.session.add(model, optimizer)
    for step in range(8):
        optimizer.zero_grad()
        loss = model(torch.randn(6, 30), rare=step % 3 == 0).square().mean()
        (loss * (float("nan") if step == 4 else 1.0)).backward()
        optimizer.step()
        if step in (1, 4, 5):
            servers.check_replicas_match()
    servers.check_replicas_match()
    servers.close()


def test_replica_follows_two_optimizers(serving: Serving) -> None:
    servers = serving(2)
    pairs = [(network(), 3), (network(), 2)]
    optimizers = [torch.optim.Adam(model.parameters(), lr=0.01) for model, _ in pairs]
    for (model, _), optimizer in zip(pairs, optimizers, strict=True):
        servers.session.add(model, optimizer)
    for (model, _), optimizer in zip(pairs, optimizers, strict=True):
        train(model, optimizer, nothing, 0)
    servers.check_replicas_match()
    servers.close()


def test_replication_survives_broken_connections(serving: Serving) -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    rng, servers = random.Random(seed), serving(3)
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def cuts(*_: Any) -> None:
        connections = servers.replication(rng.randrange(3))._sender._connections
        channel = connections[0]._channel
        if channel is not None:
            channel.end()

    servers.session.add(model, optimizer)
    train(model, optimizer, cuts, 0)
    servers.check_replicas_match()
    alone = network()
    train(alone, torch.optim.Adam(alone.parameters(), lr=0.01), nothing, 0)
    for name, tensor in alone.state_dict().items():
        assert torch.equal(model.state_dict()[name], tensor), name
    servers.close()


BAD = [
    {},
    {"what": "much"},
    {"what": "all", "pair": 7, "version": 1},
    {"what": "place", "worker": 0},
    {"what": "update", "pair": 0, "version": 99},
    {"what": "update", "pair": 9, "version": 7},
]


@pytest.mark.parametrize("number", range(len(BAD)))
def test_invalid_replica_message_only_closes_connection(serving: Serving, number: int) -> None:
    servers = serving(3)
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    servers.session.add(model, optimizer)
    train(model, optimizer, nothing, 0)
    training, introduction = bytes.fromhex(ID), {"role": "server", "channel": "replica"}
    for opener, answers in ((0, True), (2, False)):  # Server 2's replica is on server 0.
        channel = endpoint.connect(servers.served[1].address, training, "ps-1", None, 5.0, 5.0)
        hello = Header(FrameKind.HELLO, training, worker=opener)
        if answers:
            channel.introduce(hello, introduction)
            channel.send_json(Header(FrameKind.REPLICA, training, worker=opener), BAD[number])
            with pytest.raises(EOFError):
                channel.header()
            channel.close()
        else:
            with pytest.raises(PeerLost):
                channel.introduce(hello, introduction)
    servers.check_replicas_match()
    train(model, optimizer, nothing, 0)
    servers.check_replicas_match()
    servers.close()


@pytest.mark.parametrize(("server", "worker"), [(0, 1), (0, -1), (0, 1 << 31), (1, 0)])
@pytest.mark.parametrize("what", ["place", "left"])
def test_replica_rejects_worker_state_with_wrong_ids(serving: Serving, what: str, server: int, worker: int) -> None:
    servers, training = serving(3), bytes.fromhex(ID)
    channel = endpoint.connect(servers.served[server + 1].address, training, "a server", None, 5.0, 5.0)
    head = Header(FrameKind.HELLO, training, worker=server)
    channel.introduce(head, {"role": "server", "channel": "replica"})
    value = {"what": what, "worker": worker, "incarnation": 0, "step": 0, "optimizers": 1}
    channel.send_json(Header(FrameKind.REPLICA, training, worker=server), value)
    with pytest.raises(EOFError):
        channel.header()
    channel.close()


def test_update_waits_for_every_replica(serving: Serving) -> None:
    """If one replica cannot receive an update, no server applies it and the worker waits."""
    servers = serving(3)
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    servers.session.add(model, optimizer)
    train(model, optimizer, nothing, 0)
    executors = [served.service.executors[0] for served in servers.served]
    before = executors[0].version
    servers.replication(1)._sender.interrupt()

    def step() -> None:
        with suppress(PeerLost):
            model(torch.ones(4, 20)).sum().backward()
            optimizer.step()

    worker = threading.Thread(target=step)
    worker.start()
    eventually(lambda: all(executor.prepared is not None for executor in executors))
    eventually(lambda: (0, before + 1, REPLICATED) in servers.served[0].service.norms._parts)
    eventually(lambda: set(servers.served[0].service.norms._parts[0, before + 1, REPLICATED]) == {0, 2})
    assert [executor.version for executor in executors] == [before] * 3
    assert worker.is_alive()
    for served in servers.served:
        served.stop()
    assert [executor.version for executor in executors] == [before] * 3
    worker.join(30)
