"""Stale rows, prefetching and replay with strategies that do not wait for all workers."""

import threading

import numpy
import pytest
import torch
from torch import nn

from paceline.training.backends.parameter_server.server import row_history
from paceline.training.backends.parameter_server.server.row_history import Overwritten, RowHistory
from paceline_core.errors import UsageError
from tests.support.tables import assert_close, distributed, train
from tests.support.together import saved, together

pytestmark = pytest.mark.slow

IDS = torch.tensor([0, 300])


def counting(worker):
    """Return a table of zeros, and a step that adds 1 to the rows of IDS and returns the value that it saw."""
    table = nn.Embedding.from_pretrained(torch.zeros(400, 1), freeze=False, sparse=True)
    optimizer = torch.optim.SGD(table.parameters(), lr=1.0)
    worker.distribute(table, optimizer)

    def step():
        optimizer.zero_grad()
        rows = table(IDS)
        rows.sum().neg().backward()
        optimizer.step()
        [seen] = set(rows.flatten().tolist())
        return seen, worker.session.last_step()

    return table, step


@pytest.mark.parametrize(("ahead", "is_accepted"), [(3, True), (9, False)])
def test_worker_reads_its_own_version_and_a_stale_push_is_rejected(tmp_path, ahead, is_accepted):
    is_ahead = threading.Event()

    def script(worker):
        _, step = counting(worker)
        if worker.rank == 0:
            steps = [step() for _ in range(ahead)]
            is_ahead.set()
            return steps
        assert is_ahead.wait(60)
        return [step(), step()]

    _, [(seen, first), (seen_next, _)] = together(script, tmp_path, shards=2, strategy="Asynchronous")
    assert (seen, first.staleness, first.accepted) == (0, ahead, is_accepted)
    assert seen_next == ahead + is_accepted
    assert saved(tmp_path)["weight"][IDS].flatten().tolist() == [ahead + is_accepted + 1] * 2


@pytest.mark.parametrize(("strategy", "staleness"), [("Asynchronous", 1), ("Synchronous", 0)])
def test_prefetched_rows_count_as_stale(tmp_path, caplog, strategy, staleness):
    def script(worker):
        table, step = counting(worker)
        with pytest.raises(UsageError, match="must be distributed embeddings"):
            worker.session.prefetch({nn.Linear(1, 1): IDS})
        steps = []
        for ids in (IDS, IDS, IDS[:1], IDS):  # The fourth step needs a row that was not prefetched.
            worker.session.prefetch({table: ids})
            steps.append(step())
        with torch.no_grad():
            assert table(IDS).flatten().tolist() == [4, 4], "an evaluation reads fresh rows"
        return [(seen, last.staleness) for seen, last in steps]

    [steps] = together(script, tmp_path, workers=1, shards=2, strategy=strategy)
    assert steps == [(0, 0), (1 - staleness, staleness), (2 - staleness, staleness), (3, 0)]
    assert caplog.text.count("paceline.prefetch() is ignored") == 1 - staleness


@pytest.mark.parametrize(
    "strategy", ["Asynchronous", "BackupWorkers", "StaleSynchronous", "Ringmaster", "DelayAdaptive"]
)
def test_replay_gives_the_same_weights(tmp_path, strategy):
    def script(worker):
        model, optimizers = distributed(worker, "Adagrad", device="meta")
        for step in range(12):
            if step % 3:
                worker.session.prefetch({model.tables["goods"]: torch.arange(700)})
            train(model, optimizers, [worker.rank], [step])

    first, again = tmp_path / "first", tmp_path / "again"
    for folder, more in ((first, {}), (again, {"replay": str(first / "arrivals-ps-0.csv")})):
        folder.mkdir()
        together(script, folder, workers=3, shards=2, strategy=strategy, **more)
    assert_close(saved(again), saved(first), 0)


def test_history_keeps_only_what_workers_need_within_its_limits(monkeypatch):
    def add(version):
        history.add(Overwritten(version, [numpy.arange(2)], [numpy.zeros(2, "V8")]))
        return [update.version for update in history.since(0)]

    history = RowHistory(workers=2)
    history.hold(0, 0)
    history.hold(1, 0)
    assert [add(1), add(2)] == [[1], [2, 1]]
    history.hold(0, 2)
    history.hold(1, 1)
    assert add(3) == [3, 2]
    history.release(1)
    assert add(4) == [4, 3]
    assert [len(add(version)) for version in range(5, 300)][-1] == row_history.MIN_UPDATES
    monkeypatch.setattr(row_history, "MAX_BYTES", 70)
    assert add(300) == [300, 299]
