"""Embedding tables on the servers train as they do in one process."""

import random
import time

import pytest
import torch
from torch import nn

import paceline
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from paceline.optim import RowWiseAdagrad
from paceline.training.backends.parameter_server.server.table_shard import TableShard
from paceline.training.control import status
from paceline.training.model import embeddings
from paceline_core.diagnosis.attribution import MIN_ROUNDS
from paceline_core.lifecycle.launch import Role
from tests.support import tables
from tests.support.inprocess import Cutting, Served, launch
from tests.support.sessions import new_session
from tests.support.tables import OPTIMIZERS, assert_close, distributed, one_process, train
from tests.support.together import Worker, saved, together

# torch's own Adagrad, which is the reference here, gives this warning.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Sparse invariant checks")]


def training(name, **options):
    def script(worker):
        model, optimizers = distributed(worker, name, **options)
        train(model, optimizers, [worker.rank])
        return model.state_dict()

    return script


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_synchronous_equals_one_process(tmp_path, name):
    of_workers = together(training(name), tmp_path, workers=3, shards=2, gradients={"connections": 2})
    weights = saved(tmp_path)
    assert_close(weights, one_process(name, 3))
    assert_close(of_workers[2], weights, 0)


def test_weights_loaded_between_steps_are_trained_and_after_the_last_are_the_result(tmp_path):
    def script(worker):
        model, optimizers = distributed(worker, "SGD")
        model.tables.load_state_dict({name: 0 * rows for name, rows in model.tables.state_dict().items()})
        optimizers[0].step()
        model.load_state_dict(tables.build().state_dict())
        train(model, optimizers, [worker.rank])
        best = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        train(model, optimizers, [worker.rank], range(2))
        model.load_state_dict(best)

    together(script, tmp_path, shards=2, gradients={"connections": 2})
    assert_close(saved(tmp_path), one_process("SGD", 2))


def test_row_wise_adagrad_keeps_float32_state_for_a_half_table():
    table = nn.Embedding(3, 2, sparse=True, dtype=torch.float16)
    optimizer = RowWiseAdagrad(table.parameters())
    (table(torch.tensor([1])) * 2**-14).sum().backward()
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
    assert optimizer.state[table.weight]["sum"].flatten().tolist() == [0, 2**-28, 0]
    assert table.weight.isfinite().all()


def test_meta_tables_are_bit_identical_on_any_number_of_servers(tmp_path):
    found = []
    for servers in (1, 3):
        (folder := tmp_path / str(servers)).mkdir()
        together(training("Adagrad", device="meta", dtype=torch.float32), folder, shards=servers)
        found.append(saved(folder))
    assert_close(*found, 0)
    assert_close(found[0], one_process("Adagrad", 2, device="meta", dtype=torch.float32), 1e-5)


def test_initial_values_follow_the_seed_and_the_standard_deviation():
    def values(seed):
        torch.manual_seed(seed)
        model = nn.ModuleList(nn.Embedding(2000, 8, padding_idx=-1, sparse=True, device="meta") for _ in range(2))
        paceline.init_table(model[0], std=0.01)
        paceline.distribute(model, torch.optim.SGD(model.parameters()))
        return [table.weight.detach() for table in model]

    narrow, usual = values(1)
    assert float(narrow.std()) == pytest.approx(0.01, rel=0.05)
    assert float(usual.std()) == pytest.approx(1, rel=0.05)
    assert not usual[-1].any()
    assert len(torch.cat([narrow[:-1] * 100, usual[:-1]]).round(decimals=3).unique(dim=0)) == 2 * 1999
    assert torch.equal(values(1)[1], usual)
    assert not torch.equal(values(2)[1], usual)


def test_tables_of_two_models_get_different_values():
    towers = [nn.Embedding(10, 2, sparse=True, device="meta") for _ in range(2)]
    for tower in towers:
        paceline.distribute(tower, torch.optim.SGD(tower.parameters()))
    assert not torch.equal(towers[0].weight, towers[1].weight)


def test_bfloat16_tables_train(tmp_path):
    together(training("SGD", dtype=torch.bfloat16), tmp_path, shards=2)
    assert_close(saved(tmp_path), one_process("SGD", 2, dtype=torch.bfloat16), 0.05)


def test_gradients_accumulate_until_the_script_clears_them(tmp_path):
    def steps(model, optimizers):
        train(model, optimizers, range(3), range(2))
        tables.loss(model, 3, 0).backward()  # This adds to the previous step's gradient.
        model.tables["goods"].weight.grad.mul_(0.5)
        optimizers[0].step()
        model.zero_grad(set_to_none=False)
        tables.loss(model, 4, 0).backward()
        optimizers[0].step()

    together(lambda worker: steps(*distributed(worker, "Adagrad")), tmp_path, workers=1)
    model = tables.build()
    steps(model, OPTIMIZERS["Adagrad"](model))
    assert_close(saved(tmp_path), model.state_dict())


def test_max_norm_covers_tables_and_dense_parameters(tmp_path):
    together(training("SGD"), tmp_path, shards=2, gradients={"maxNorm": 0.05})
    model = tables.build()

    def clip():
        gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        norm = torch.nn.utils.get_total_norm([gradient.to_dense() for gradient in gradients])
        assert norm > 0.05
        for gradient in gradients:
            gradient.mul_(0.05 / (norm + 1e-6))

    train(model, OPTIMIZERS["SGD"](model), range(2), before_step=clip)
    assert_close(saved(tmp_path), model.state_dict())


def test_gradient_scaler_unscales_rows(tmp_path):
    def script(worker):
        model, [optimizer] = distributed(worker, "Adagrad", dtype=torch.float32)
        scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        for step in range(tables.STEPS):
            optimizer.zero_grad()
            scaler.scale(tables.loss(model, step, worker.rank)).backward()
            if step % 2:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()

    together(script, tmp_path)
    assert_close(saved(tmp_path), one_process("Adagrad", 2, dtype=torch.float32), 1e-5)


@pytest.mark.filterwarnings("ignore")
def test_compiled_model_equals_one_process(tmp_path):
    def script(worker):
        model, optimizers = distributed(worker, "SGD")
        train(torch.compile(model, backend="aot_eager"), optimizers, [0])

    together(script, tmp_path, workers=1)
    assert_close(saved(tmp_path), one_process("SGD", 1))


def test_non_finite_rows_skip_the_update_on_all_servers(tmp_path):
    def script(worker):
        model, optimizers = distributed(worker, "Adagrad")
        tables.loss(model, 0, worker.rank).backward()
        if worker.rank == 1:
            model.tables["tags"](torch.tensor([[5]])).sum().mul(torch.inf).backward()
        optimizers[0].step()
        reason = worker.session.last_step().reason
        train(model, optimizers, [worker.rank])
        return reason

    assert together(script, tmp_path, shards=2) == ["nonfinite"] * 2
    assert_close(saved(tmp_path), one_process("Adagrad", 2))


def test_row_wise_adagrad_keeps_one_accumulator_per_row():
    table = nn.Embedding.from_pretrained(torch.zeros(3, 2), freeze=False, sparse=True)
    optimizer = RowWiseAdagrad(table.parameters(), lr=1.0)
    for _ in range(2):
        optimizer.zero_grad()
        (table(torch.tensor([1, 1])) * torch.tensor([0.5, 3.5])).sum().backward()  # The gradient is (1, 7).
        optimizer.step()
    assert optimizer.state[table.weight]["sum"].tolist() == [[0], [50], [0]]
    factor = -(1 / 5 + 1 / 50**0.5)
    torch.testing.assert_close(table.weight.detach(), torch.tensor([[0, 0], [factor, 7 * factor], [0, 0]]))


def test_lookups_share_one_request_per_server_for_their_distinct_rows(tmp_path, monkeypatch):
    pulls = []
    send = Channel.send

    def record(channel, header, pieces=(), more=False):
        if header.kind is FrameKind.PULL:
            pulls.append((channel.peer, sum(map(len, pieces)) // 8 - 2))  # Without the counts of the two banks.
        send(channel, header, pieces, more)

    def script(worker):
        model, _ = distributed(worker, "SGD")
        ids = torch.tensor([[0, 0, 256], [256, 0, 0]])
        results = [model.tables[name](ids) for name in ("goods", "goods", "tags")]
        assert pulls == []
        assert torch.equal(results[0], results[1])
        assert results[2].tolist() == tables.build().tables["tags"](ids).tolist()

    monkeypatch.setattr(Channel, "send", record)
    together(script, tmp_path, workers=1, shards=2)
    assert sorted(pulls) == [("ps-0", 2), ("ps-1", 2)]


def test_lookup_has_the_rows_from_before_a_later_step(tmp_path):
    def script(worker):
        model, optimizers = distributed(worker, "SGD")
        tables.loss(model, 0, 0).backward()
        rows = model.tables["goods"](torch.arange(tables.ROWS))
        optimizers[0].step()
        return rows.detach()

    [rows] = together(script, tmp_path, workers=1)
    assert torch.equal(rows, tables.build().tables["goods"].weight)


def test_large_update_in_several_threads_equals_one_process(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "3")

    def script(distribute):
        torch.manual_seed(0)
        table = nn.Embedding(20_000, 64, sparse=True, device="meta")
        optimizer = torch.optim.SparseAdam(table.parameters())
        distribute(table, optimizer)
        for step in (1, 2):
            optimizer.zero_grad()
            table(torch.arange(0, 20_000, step)).square().sum().backward()
            optimizer.step()
        return table.weight

    together(lambda worker: script(worker.distribute), tmp_path, workers=1, strategy="Asynchronous")
    assert_close(saved(tmp_path), {"weight": script(embeddings.materialize).detach()}, 1e-6)


def test_cut_connections_change_no_weights(tmp_path):
    served = Served(tmp_path)
    relay = Cutting(served.address, random.Random(1), cuts=25, most=6000)
    worker = Worker(0, new_session(launch(Role.WORKER, relay.address)))
    model, optimizers = distributed(worker, "SparseAdam", device="meta")
    train(model, optimizers, [0], range(30))
    worker.session.leave()
    served.thread.join(30)
    relay.close()
    assert served.error is None
    assert relay.done >= 15
    assert_close(saved(tmp_path), one_process("SparseAdam", 1, steps=30, device="meta"), 1e-9)


def test_server_that_is_slow_to_read_rows_is_a_finding(tmp_path, monkeypatch):
    read = TableShard.read
    monkeypatch.setattr(TableShard, "read", lambda *arguments: (time.sleep(0.2), read(*arguments)))
    served = Served(tmp_path)
    worker = Worker(0, new_session(launch(Role.WORKER, served.address)))
    try:
        table = nn.Embedding(10, 2, sparse=True)
        optimizer = torch.optim.SGD(table.parameters())
        worker.distribute(table, optimizer)
        for _ in range(MIN_ROUNDS + 2):
            optimizer.zero_grad()
            table(torch.tensor([1])).sum().backward()
            optimizer.step()
        worker.session.leave()
    finally:
        served.stop()
    finding, *_ = status.summary(status.current(served.service.plane))["findings"]
    assert finding["cause"] == "server"
    assert "ps-0" in finding["evidence"]
