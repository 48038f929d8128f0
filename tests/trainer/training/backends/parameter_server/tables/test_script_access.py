"""A script can read a table on the servers as it reads any weight. Uses that cannot work are refused with the cure."""

import copy
import io
import logging

import numpy
import pytest
import safetensors.torch
import torch
from torch import nn
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel
from torch.utils.checkpoint import checkpoint

import paceline
from paceline.optim import RowWiseAdagrad
from paceline.training.control.own_process import OwnProcess
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import Served, launch
from tests.support.sessions import new_session

pytestmark = pytest.mark.slow

IDS = torch.tensor([[3, 299], [0, 3]])


def new_table(kind=nn.Embedding, **options):
    torch.manual_seed(0)
    return kind(300, 4, sparse=True, **options)


@pytest.fixture
def distribute():
    """Return a function that joins a training of one worker, and returns the optimizer."""
    served = Served()
    session = new_session(launch(Role.WORKER, served.address))

    def add(model, optimizer=None):
        optimizer = optimizer or torch.optim.SGD(model.parameters(), lr=0.5)
        session.add(model, optimizer)
        return optimizer

    yield add
    if session.exchanges:
        session.leave()
    served.stop()
    assert served.error is None


def reloaded(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def averaged(table):
    average = AveragedModel(table)
    for _ in range(2):
        average.update_parameters(table)
    return average(IDS)


READS = {
    "state dict": lambda table: reloaded(table.state_dict())["weight"],
    "pickled model": lambda table: reloaded(table)(IDS),
    "deep copy": lambda table: copy.deepcopy(table)(IDS),
    "data": lambda table: table.weight.data.cpu().numpy(),
    "product without a gradient": torch.no_grad()(lambda table: table.weight @ torch.ones(4)),
    "ids": lambda table: table.weight[IDS],
    "negative number": lambda table: table.weight[-1],
    "slices": lambda table: table.weight[250:270:3, 1:],
    "column": lambda table: table.weight.data[:, 2],
    "no ids": lambda table: table(IDS[:0]),
    "result as an array": lambda table: numpy.asarray(torch.no_grad()(table)(IDS)),
    "pickled result": lambda table: reloaded(torch.no_grad()(table)(IDS)),
    "inference mode": torch.inference_mode()(lambda table: table(IDS) * 2),
    "moved to its own device": lambda table: table.to("cpu")(IDS),
    "moved to another name of its device": lambda table: table.to("cpu:0")(IDS),
    "safetensors": lambda table: safetensors.torch.load(safetensors.torch.save({"a": table.weight.data}))["a"],
    "product": lambda table: table(IDS) @ table.weight.T,
    "mask": lambda table: table.weight[torch.arange(300) < 2],
    "average": averaged,
}


def test_reads_give_the_values_of_a_local_table(distribute):
    table = new_table()
    optimizer = distribute(table)
    assert isinstance(table.weight, nn.Parameter)
    assert "on the parameter servers" in repr(table.weight)
    for name, read in READS.items():
        assert read(table).tolist() == read(new_table()).tolist(), name
        optimizer.step()  # The worker drops the rows that it holds.


def swapped_and_restored(table):
    backup = table.weight.data
    table.weight.data = torch.ones(300, 4)
    assert table(IDS).sum() == 16
    table.weight.data = backup


WRITES = {
    "initializer": lambda table: nn.init.ones_(table.weight),
    "data": lambda table: table.weight.data.mul_(2),
    "item": lambda table: table.weight.data.__setitem__(0, 7),
    "row": lambda table: table.weight.data[0].zero_(),
    "element": lambda table: table.weight.data[3, 0].zero_(),
    "view": lambda table: table.weight.data.view(-1).clamp_(0, 1),
    "state dict": lambda table: table.load_state_dict(new_table().state_dict()),
    "detached": lambda table: table.weight.detach().neg_(),
    "inference mode": torch.inference_mode()(lambda table: table.weight.data.add_(1)),
    "converted and back": lambda table: table.half().float(),
    "swapped and restored": swapped_and_restored,
}


def test_writes_reach_lookups_at_once_and_the_server_with_the_next_step(distribute):
    table = new_table()
    local = new_table()
    optimizers = {table: distribute(table), local: torch.optim.SGD(local.parameters(), lr=0.5)}
    for name, write in WRITES.items():
        for each, optimizer in optimizers.items():
            write(each)
            each.zero_grad()
            each(IDS[0]).square().mean().backward()
            optimizer.step()
        assert torch.equal(copy.deepcopy(table).weight, local.weight), name


def with_new_data(table):
    rows = table(IDS)
    rows.data = rows.data * 2
    return rows.square()


def completed_by_an_evaluation(table):
    rows = table(IDS)
    with torch.inference_mode():
        table(IDS).sum()
    return rows[0].square()


USES = {
    "new data": with_new_data,
    "completed by an evaluation": completed_by_an_evaluation,
    "in place": lambda table: table(IDS).add_(1).square(),
    "in place in a view": lambda table: table(IDS)[0].mul_(3).square(),
    "new shape in place": lambda table: table(IDS[:1]).squeeze_(0).t() @ torch.ones(2),
    "functional": lambda table: functional.embedding_bag(IDS, table.weight, sparse=True).square(),
    "activation checkpointing": lambda table: checkpoint(lambda ids: table(ids).sin(), IDS, use_reentrant=False),
    "autocast": torch.autocast("cpu", torch.bfloat16)(lambda table: table(IDS) @ torch.ones(4, 2)),
    "unused values": lambda table: table(IDS),
}


def test_gradients_equal_those_of_a_local_table(distribute):
    table = new_table()
    distribute(table)
    for name, use in USES.items():
        local = new_table()
        for each in (table, local):
            each.zero_grad()
            result = use(each)
            result.backward(torch.ones(result.shape, dtype=result.dtype))
        assert torch.equal(table.weight.grad.to_dense(), local.weight.grad.to_dense()), name


def test_meta_table_is_read_only_by_row(distribute, caplog, tmp_path):
    table = new_table(device="meta")
    optimizer = distribute(table, torch.optim.Adagrad(table.parameters()))
    assert table.to("cpu:0").weight.device.type == "cpu"
    assert torch.equal(table.weight.detach()[IDS], table(IDS))
    with pytest.raises(UsageError, match=r"no worker holds all of it; read some rows with weight\[ids\]"):
        table.weight.detach().norm()
    with caplog.at_level(logging.WARNING):
        assert reloaded(table.state_dict())["weight"].is_meta
        assert optimizer.state_dict()["state"] == {}
    assert "own copies and files lack its rows" in caplog.text
    assert "lacks the state of embedding tables" in caplog.text
    for name in ("initializer", "data", "item", "row", "detached"):
        with pytest.raises(UsageError, match="only its optimizer changes it; create it without device='meta'"):
            step_after(lambda table, _, name=name: WRITES[name](table))(table, optimizer)
    with pytest.raises(UsageError, match="To average or save it in the script, create it without"):
        safetensors.torch.save_file(table.state_dict(), tmp_path / "table")
    script = new_session(launch(Role.WORKER)).script
    for value in (table, AveragedModel(table)):
        with pytest.raises(UsageError, match="without device='meta', or leave it out of average"):
            script.register({"average": value})
    best = {}
    script.register({"best": best})
    best["weights"] = copy.deepcopy(table.state_dict())
    with pytest.raises(UsageError, match="leave it out of best"):
        script.data_states()


def step_after(change):
    def use(table, optimizer):
        change(table, optimizer)
        optimizer.step()

    return use


LOADED = {"state": {0: {"sum": torch.ones(300, 4)}}, "param_groups": [{"params": [0], "lr": 0.1}]}
REFUSED_USES = [
    (lambda table, _: table(torch.tensor([5, 300])), "id 300 is out of range for weight, which has 300 rows"),
    (lambda table, _: table(torch.tensor([-1])), "id -1 is out of range for weight"),
    (lambda table, _: table(torch.ones(2)), "must be a plain tensor of int64 or int32, not torch.float32"),
    (lambda table, _: functional.embedding_bag(IDS[0], table.weight, torch.tensor([0, 3])), "offsets for weight"),
    (lambda table, _: functional.embedding_bag(IDS, table.weight, mode="max"), "has mode='max'"),
    (lambda table, _: (table.weight @ torch.ones(4)).sum().backward(), "only lookups can have a gradient"),
    (lambda table, _: setattr(table.weight, "data", torch.ones(301, 4)), "with the same shape and dtype"),
    (step_after(lambda table, _: table.double()), "with the same shape and dtype"),
    (lambda table, _: table.float().weight.norm().backward(), "only lookups can have a gradient"),
    (lambda table, _: table.weight.register_hook(print), "gradient hooks and torch.autograd.grad do not reach it"),
    (lambda table, _: torch.autograd.grad(table(IDS).sum(), [table.weight]), "do not reach it"),
    (step_after(lambda _, optimizer: optimizer.load_state_dict(LOADED)), "the optimizer has a state for weight"),
]


def test_refused_uses_name_the_cure_and_leave_the_server_intact(distribute):
    table = new_table()
    optimizer = distribute(table)
    for use, message in REFUSED_USES:
        with pytest.raises(UsageError, match=message):
            use(table, optimizer)
    assert torch.equal(table.weight.detach(), new_table().weight)


def test_lookup_in_a_forked_process_names_a_copy_with_the_trained_rows(distribute, monkeypatch):
    table = new_table()
    optimizer = distribute(table)
    table(IDS).sum().backward()
    optimizer.step()
    trained = table(IDS).clone()
    copied = copy.deepcopy(table)
    with monkeypatch.context() as forked:
        forked.setattr(OwnProcess, "__bool__", lambda _: False)
        assert torch.equal(copied(IDS), trained)
        with pytest.raises(UsageError, match=r"copy\.deepcopy\(model\) that is made just before the fork"):
            table(IDS).sum()


def test_new_optimizer_in_each_epoch_is_refused_with_the_cure(distribute):
    table = new_table()
    distribute(table).step()
    with pytest.raises(UsageError, match="create one before the loop"):
        distribute(table)


def tied():
    model = nn.Sequential(new_table(), nn.Linear(4, 300))
    model[1].weight = model[0].weight
    return model


def with_dense():
    return nn.Sequential(new_table(), nn.Linear(4, 1))


def with_hook():
    table = new_table()
    table.weight.register_hook(torch.zeros_like)
    return table


REFUSED_MODELS = [
    (with_hook, torch.optim.SGD, "register the hook on the result of the lookup"),
    (tied, torch.optim.SGD, r"0\.weight is tied to 1\.weight.*remove sparse=True"),
    (new_table, torch.optim.AdamW, "which AdamW cannot apply; give it an optimizer of its own"),
    (new_table, lambda weights: torch.optim.SGD(weights, momentum=0.9), "parameter group with momentum=0"),
    (new_table, lambda weights: torch.optim.Adagrad(weights, weight_decay=0.1), "group with weight_decay=0"),
    (lambda: new_table(max_norm=1.0), torch.optim.SGD, "has max_norm=1.0"),
    (lambda: new_table(nn.EmbeddingBag, mode="max"), torch.optim.SGD, "has mode='max'"),
    (with_dense, torch.optim.SparseAdam, "give the other parameters an optimizer of their own"),
    (with_dense, RowWiseAdagrad, "give the other parameters an optimizer of their own"),
]


@pytest.mark.parametrize(("model", "optimizer", "message"), REFUSED_MODELS)
def test_unsupported_model_is_refused_before_it_joins(model, optimizer, message):
    built = model()
    with pytest.raises(UsageError, match=message):
        new_session(launch(Role.WORKER)).add(built, optimizer(built.parameters()))


def test_replication_is_refused():
    table = new_table()
    session = new_session(launch(Role.WORKER, shards=2, replication=1, checkpoint={"everySteps": 5}))
    with pytest.raises(UsageError, match=r"remove spec\.parameterServer\.replication"):
        session.add(table, torch.optim.SGD(table.parameters()))


def test_table_without_a_distributed_optimizer_is_refused_at_the_first_step(distribute):
    model = with_dense()
    optimizer = distribute(model, torch.optim.SGD(model[1].parameters()))
    with pytest.raises(UsageError, match=r"0\.weight has sparse=True .* no distributed optimizer has it"):
        optimizer.step()


def test_frozen_sparse_embedding_stays_on_the_worker(distribute):
    model = with_dense()
    model[0].requires_grad_(False)
    distribute(model, torch.optim.SGD(model[1].parameters())).step()
    assert type(model[0].weight) is nn.Parameter


def test_init_table_refuses_a_table_that_has_values():
    with pytest.raises(UsageError, match=r"initialize any other with torch\.nn\.init"):
        paceline.init_table(new_table(), std=0.1)
