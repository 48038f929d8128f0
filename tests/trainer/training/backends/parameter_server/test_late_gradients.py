"""Servers tell a worker that its gradient will be late, so that it is not sent."""

from concurrent.futures import ThreadPoolExecutor

import torch

from tests.support.inprocess import Served, Trainee
from tests.support.runs import eventually

WIDTH = 800
# Each update uses the first gradient to arrive.
BACKUP = {"strategy": "BackupWorkers", "workers": 2, "shards": 2}


def test_late_gradient_is_not_sent() -> None:
    first = Served(**BACKUP)
    servers = [first, Served(ordinal=1, addresses=first.address, **BACKUP)]
    addresses = ",".join(each.address for each in servers)
    with ThreadPoolExecutor(2) as pool:
        fast, slow = pool.map(lambda rank: Trainee(addresses, WIDTH, ordinal=rank, **BACKUP), range(2))
    (exchange,) = slow.session.exchanges
    whole = sum(parameter.nbytes for parameter in exchange.parameters)
    fast.steps(range(1))
    eventually(lambda: slow.session._called[0] == 1)
    slow.steps(range(5, 6))
    assert slow.session.last is not None
    assert (slow.session.last.accepted, slow.session.last.reason) == (False, "stale")
    assert exchange.traffic[0] < whole / 10
    slow.steps(range(1, 2))
    assert slow.session.last.accepted
    assert exchange.traffic[0] > whole
    found = slow.weights()
    fast.session.leave()
    for server in servers:
        server.thread.join(20)
        assert not server.thread.is_alive()
        assert server.error is None
    plain = Served()
    alone = Trainee(plain.address, WIDTH)
    alone.steps(range(2))
    expected = alone.weights()
    plain.stop()
    assert torch.equal(found["0.weight"], expected["0.weight"])


def test_evaluating_worker_does_not_block_lagging_worker() -> None:
    """The evaluating worker owes the only other gradient, and is silent for longer than the timeout."""
    settings = {"strategy": "BackupWorkers", "workers": 3, "gradients": {"timeoutSeconds": 1}}
    server = Served(**settings)
    with ThreadPoolExecutor(3) as pool:
        behind, evaluates, finished = pool.map(lambda rank: Trainee(server.address, ordinal=rank, **settings), range(3))
    finished.session.leave()
    behind.steps(range(3))
    assert behind.session.last is not None
    assert (behind.session.last.accepted, behind.session.last.version) == (True, 3)
    behind.session.leave()
    evaluates.session.leave()
    server.thread.join(20)
    assert not server.thread.is_alive()
    assert server.error is None
