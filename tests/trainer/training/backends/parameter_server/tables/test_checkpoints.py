"""Embedding tables survive kills, resume on another number of servers, and are exported in pieces."""

import threading
import tracemalloc

import pytest
import torch
from safetensors.torch import load_file

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from paceline.training.backends.parameter_server.server import memory_budget, worker_connections
from paceline.training.backends.parameter_server.server.table_shard import TableShard
from paceline.training.checkpoint import manifest as checkpoint_manifest
from paceline.training.checkpoint import part_writer, weights
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.model import table_files
from paceline.training.model.signature import Signature, TensorInfo
from paceline_core.errors import ModelMismatch
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import launch
from tests.support.runs import damage, eventually, manifest
from tests.support.tables import assert_close, distributed, one_process, train
from tests.support.together import saved, together
from tests.support.trainer.restarts import KEPT, ended, killed_when, started

pytestmark = pytest.mark.slow

EVERY_SIXTH = {"everySteps": 6}  # Both optimizers' updates count, so this is after the script's third step.
SAVED = "checkpoints/step-000000006"


def training(steps):
    def script(worker):
        model, optimizers = distributed(worker, "SparseAdam", device="meta")
        train(model, optimizers, [worker.rank], steps)

    return script


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    """Return the folder of a run of five steps on two servers."""
    folder = tmp_path_factory.mktemp("first")
    together(training(range(5)), folder, shards=2, checkpoint=EVERY_SIXTH)
    saved(folder)
    return folder


@pytest.mark.parametrize("servers", [1, 2, 3, 4])
def test_resume_on_any_number_of_servers_is_exact(tmp_path, first, monkeypatch, servers):
    monkeypatch.setattr(table_files, "PIECE_BYTES", 20_000)  # Two or three stripes.
    together(training(range(3, 5)), tmp_path, shards=servers, resume=str(first / SAVED), checkpoint=EVERY_SIXTH)
    assert_close(saved(tmp_path), saved(first), 0)


def test_tables_resume_from_an_object_store(tmp_path, first, s3_server, monkeypatch):
    for name, value in s3_server.environment().items():
        monkeypatch.setenv(name, value)
    location = f"s3://{s3_server.bucket()}/trainings"
    settings = EVERY_SIXTH | {"to": location}
    together(training(range(3)), None, shards=2, checkpoint=settings)
    together(training(range(3, 5)), tmp_path, shards=3, resume=f"{location}/test/step-000000006", checkpoint=settings)
    assert_close(saved(tmp_path), saved(first), 0)


def test_export_holds_whole_tables_under_their_names(tmp_path, first):
    restored = Restored(Folder(first / SAVED))
    assert restored.manifest.format == checkpoint_manifest.WITH_TABLES
    assert weights.export(restored, tmp_path / "model.safetensors").tensors == 7
    assert_close(load_file(tmp_path / "model.safetensors"), one_process("SparseAdam", 2, steps=3, device="meta"))


def test_checkpoint_of_other_tables_is_refused(tmp_path, first):
    with pytest.raises(ModelMismatch, match="different model"):
        together(
            lambda worker: distributed(worker, "SparseAdam", dtype=torch.float32), tmp_path, resume=str(first / SAVED)
        )


def test_verification_covers_the_tables(tmp_path):
    together(training(range(3)), tmp_path, workers=1, checkpoint=EVERY_SIXTH)
    damage(tmp_path / SAVED / "ps-0.1.tables.safetensors")
    location = Folder(tmp_path / SAVED)
    [problem] = lookup.problems(location, location.manifest())
    assert "ps-0.1.tables.safetensors: is corrupt" in problem


@pytest.mark.parametrize("asks_for_state", [False, True])
def test_all_servers_keep_their_workers_waiting_during_a_slow_save(tmp_path, monkeypatch, asks_for_state):
    keepalives = set()
    reply = Channel.reply
    content = TableShard.content

    def record(channel, kind, message=None):
        if kind is FrameKind.WAITING:
            keepalives.add(channel)
        reply(channel, kind, message)

    def save_late(tables, with_state):
        if with_state and tables.ordinal == 0:
            eventually(lambda: len(keepalives) == 2)
        return content(tables, with_state)

    def script(worker):
        model, optimizers = distributed(worker, "SGD")
        train(model, optimizers, [0], range(3))
        if asks_for_state:
            assert len(optimizers[0].state_dict()["state"]) == 3
        train(model, optimizers, [0], range(3, 5))

    monkeypatch.setattr(worker_connections, "PRESENCE_SECONDS", 0.05)
    monkeypatch.setattr(Channel, "reply", record)
    monkeypatch.setattr(TableShard, "content", save_late)
    together(script, tmp_path, workers=1, shards=2, strategy="Asynchronous", checkpoint={"everySteps": 3})
    weights.export(Restored(Folder(tmp_path / "checkpoints/step-000000003")), tmp_path / "model.safetensors")
    assert_close(load_file(tmp_path / "model.safetensors"), one_process("SGD", 1, steps=3))


def test_updates_do_not_wait_for_the_dense_files(tmp_path, monkeypatch):
    has_trained = threading.Event()
    write = part_writer.write_part

    def script(worker):
        training(range(5))(worker)
        has_trained.set()

    monkeypatch.setattr(part_writer, "write_part", lambda *arguments: has_trained.wait(60) and write(*arguments))
    together(script, tmp_path, workers=1, checkpoint=EVERY_SIXTH)
    assert Folder(tmp_path / SAVED).manifest().step == 6


def test_failed_save_does_not_stop_the_training(tmp_path, monkeypatch, caplog):
    write = Folder.write

    def fail(*arguments, on_staged=None):
        if on_staged:
            raise OSError("the disk is full")
        return write(*arguments)

    monkeypatch.setattr(Folder, "write", fail)
    together(training(range(5)), tmp_path, workers=1, checkpoint=EVERY_SIXTH)
    assert "the training continues: ps-0: the disk is full" in caplog.text
    assert_close(saved(tmp_path), one_process("SparseAdam", 1, device="meta"))


def test_merging_a_large_table_holds_only_pieces(tmp_path):
    def script(worker):
        table = torch.nn.Embedding(400_000, 64, sparse=True, device="meta")  # 102 MB
        worker.distribute(table, torch.optim.SGD(table.parameters()))
        return table.weight[::997].detach()

    [sample] = together(script, tmp_path, workers=1, shards=2)
    tracemalloc.start()
    try:
        merged = saved(tmp_path)  # This maps the merged file.
        assert tracemalloc.get_traced_memory()[1] < 4 * table_files.PIECE_BYTES
    finally:
        tracemalloc.stop()
    assert torch.equal(merged["weight"][::997], sample)


def test_merge_refuses_the_files_of_too_few_servers(tmp_path):
    def script(worker):
        table = torch.nn.Embedding(1500, 2, sparse=True)  # Three servers would hold as many rows each as four.
        worker.distribute(table, torch.optim.SGD(table.parameters()))

    together(script, tmp_path, workers=1, shards=4)
    for file in tmp_path.glob("weights-ps-3.*"):
        file.unlink()
    with pytest.raises(ValueError, match="one of 4 servers, not of 3"):
        saved(tmp_path)


@pytest.mark.parametrize(
    ("optimizer", "state"), [("SGD", 0), ("Adagrad", 1 << 30), ("paceline.optim:RowWiseAdagrad", 1 << 24)]
)
def test_memory_check_counts_tables_once_even_with_checkpoints(optimizer, state):
    table = TensorInfo("weight", (1 << 22, 64), "float32")
    signature = Signature(optimizer, ({},), (), (), (), (), (), {}, tables=(table,), table_groups=(0,))
    need = memory_budget.host_need(launch(Role.SERVER, workers=8, checkpoint=EVERY_SIXTH).spec, [signature], False)
    assert (need.sharded, need.certainly_sharded) == (table.nbytes + state, table.nbytes)


SCRIPT = (
    KEPT
    + """
import os, pathlib, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randint(1000, (160, 3)), torch.randn(160, 1))
model = nn.Sequential(nn.EmbeddingBag(1000, 8, sparse=True, device="meta"), nn.Dropout(0.2), nn.Linear(8, 1))
optimizers = [torch.optim.Adam(model[2].parameters()), torch.optim.Adagrad(model[0].parameters(), lr=0.1)]
for optimizer in optimizers:
    paceline.distribute(model, optimizer)

def is_first(event):
    marker = pathlib.Path(event)
    is_new = "KILLS" in os.environ and paceline.rank() == 1 and not marker.exists()
    return is_new and not marker.touch()

for step, (x, y) in paceline.steps(paceline.shard(torch.utils.data.DataLoader(data, 8, shuffle=True)), 24):
    model.zero_grad()
    nn.functional.mse_loss(model(x), y).backward()
    if step == 6 and is_first("worker-killed"):
        wait_until_kept()
        os.kill(os.getpid(), 9)
    if step == 14 and is_first("kill-the-server"):
        time.sleep(200)  # The restart ends this.
    for optimizer in optimizers:
        optimizer.step()
"""
)


def test_killed_worker_and_server_end_with_the_undisturbed_weights(tmp_path, reference):
    document = manifest(["python", "train.py"], servers=2, checkpoint={"everySteps": 20})
    runner = started(tmp_path, document, SCRIPT, KILLS="1")
    needed = [tmp_path / "kill-the-server", tmp_path / "run/checkpoints/step-000000020/checkpoint.json"]
    killed_when(runner, "ps-1", lambda: all(path.exists() for path in needed))
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    restarts = [(restart["replica"], restart["alone"]) for restart in outcome.result["restarts"]]
    assert restarts == [("worker-1", True), ("ps-1", False)]
    assert "restart from the checkpoint of step 20" in outcome.output
    assert (
        outcome.result["weights_sha256"] == reference(manifest(["python", "train.py"]), SCRIPT).result["weights_sha256"]
    )
