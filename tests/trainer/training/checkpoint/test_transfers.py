"""The bytes and requests of saves and restores, and frozen weights that are stored once."""

import os
import shutil
import threading
import tracemalloc
from collections import Counter
from contextlib import nullcontext
from unittest.mock import Mock

import obstore
import pytest
import torch
from safetensors.torch import load_file

from paceline.base.files.content import PIECE, Content
from paceline.base.storage import object_store
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from paceline.training.backends.parameter_server.server import worker_connections
from paceline.training.checkpoint import frozen_files, part_writer
from paceline.training.checkpoint.commit import Completion, new_manifest, write_state
from paceline.training.checkpoint.frozen_files import FrozenFiles
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.checkpoint.saved_tensors import SliceLoader
from paceline.training.checkpoint.shards import Chunks, ChunkTarget, ShardEntry, ShardPart, ShardReader
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline_core.errors import CheckpointSkipped
from paceline_core.lifecycle.launch import NEWEST, Role
from tests.support.inprocess import launch
from tests.support.runs import damage, eventually
from tests.support.script_edits import edited
from tests.support.together import together
from tests.support.trainer.object_store import proxy

ADAPTER = """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(1024, 1024).requires_grad_(False), nn.Linear(1024, 256), nn.Linear(256, 1024))
if os.environ["KIND"] in ("fsdp2", "hsdp"):
    from torch.distributed.fsdp import fully_shard
    torch.distributed.init_process_group("gloo")
    shape = (2, 1) if os.environ["KIND"] == "hsdp" else (1, 2)
    fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")))
given = model[1:] if os.environ["KIND"] == "servers" else model
model, optimizer = paceline.distribute(model, torch.optim.AdamW(given.parameters()))
for step, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.randn(8, 1024))), 4):
    while step == 2 and not os.path.exists(os.environ["FIRST"]):
        time.sleep(0.05)
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
"""
ADAPTER_BYTES = 3 * 4 * (2 * 1024 * 256 + 256 + 1024)  # With AdamW's state.


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ring", "servers", "fsdp2", "hsdp"])
@pytest.mark.sweep_except("hsdp")
def test_adapter_moves_each_byte_once_and_damage_costs_no_restart(run, s3_server, monkeypatch, kind):
    bucket = s3_server.bucket()
    first, second = (s3_server.folder / bucket / f"test/step-{step:09d}" for step in (2, 4))
    spec = {
        "strategy": "Synchronous" if kind == "servers" else "AllReduce",
        "servers": 2,
        "checkpoint": {"everySteps": 2, "to": f"s3://{bucket}", "resume": "Auto"},
        "runPolicy": {"backoffLimit": 0},
    }

    def moved(method, folder):
        return sum(count for (verb, path), count in relay.nbytes.items() if verb == method and folder.name in path)

    def after(_, method, path):
        # Pruning lists the first checkpoint once it is complete. Until then, a second one would be skipped.
        if method == "GET" and "list-type" in path and (first / "checkpoint.json").exists():
            (s3_server.folder / f"{bucket}.saved").touch()

    with proxy(s3_server, lambda *_: None, after) as relay:
        own = {"KIND": kind, "FIRST": str(s3_server.folder / f"{bucket}.saved")}
        for name, value in (s3_server.environment(relay.endpoint) | own).items():
            monkeypatch.setenv(name, value)
        whole = run(ADAPTER, **spec)
        assert whole.code == 0, whole.output
        assert 1 <= moved("PUT", second) / ADAPTER_BYTES <= 1.1
        location = lookup.place_of(f"s3://{bucket}/test/{second.name}")
        assert lookup.problems(location, location.manifest()) == []

        damage(next(first.glob("*frozen*")), 20)
        damage(next(second.glob("*-1.0.optimizer.safetensors")))
        relay.nbytes.clear()
        resumed = run(ADAPTER, **spec)
    assert resumed.code == 0, resumed.output
    assert "mismatch). All processes restart from the checkpoint of step 2 (not counted as a restart)" in resumed.output
    assert resumed.result["weights_sha256"] == whole.result["weights_sha256"]
    assert 1 <= moved("GET", first) / ADAPTER_BYTES <= 1.1
    assert 1 <= moved("PUT", second) / ADAPTER_BYTES <= 1.1


@pytest.fixture
def requests(monkeypatch):
    """Serve every bucket from memory, and count the requests for each key."""
    store = obstore.store.MemoryStore()
    counts = Counter()
    monkeypatch.setattr(object_store, "_opened", lambda _: store)
    monkeypatch.setattr(object_store.ObjectStore, "_retried", lambda _, key, request: counts.update([key]) or request())
    return counts


def test_requests_of_a_restart_grow_with_the_workers_and_the_coordinator_reads_no_tensors(requests):
    def restart(workers):
        policy = {"everySteps": 1, "to": f"s3://bucket/{workers}"}
        coordinator = launch(Role.COORDINATOR, workers=workers, checkpoint=policy, resume=NEWEST)
        where = lookup.of_step(lookup.root(coordinator), 1)
        files = [write_state(where, rank, b"state") for rank in range(workers)]
        for rank in range(workers):
            chunks = Chunks(
                {"w": ShardEntry((workers,), "int64", True, (rank,), (1,))}, {"w": torch.tensor([rank])}, {}
            )
            files += part_writer.write_part(ShardPart(1, 0, 1, 1, chunks, chunks, {}, (), None), where, rank)
        where.commit(new_manifest(coordinator, 1, [1], workers, {}, files))
        requests.clear()
        chosen = ResumePoint.of(coordinator).restored
        assert {chosen.worker_state(rank) for rank in range(workers)} == {b"state"}
        assert not any(key.endswith(".safetensors") for key in requests)
        for rank in range(workers):
            reader = ShardReader(Restored(chosen.place), 0, rank, ProgressReporter())
            for kind in ("parameters", "optimizer"):
                reader.fill(kind, {"w": ChunkTarget(loaded := torch.tensor([-1]), (rank,))})
                assert loaded == rank
        return requests.total()

    assert restart(128) / restart(8) <= 20


def test_staged_upload_has_no_name_on_disk(requests, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    rows = bytearray(b"before")

    def update():
        rows[:] = b"later!"
        assert not any(tmp_path.iterdir())

    where = lookup.place_of("s3://bucket/step")
    where.write("tables", Content.of(memoryview(rows)), on_staged=update)
    assert (rows, where.store.read("tables", 6)) == (b"later!", b"before")


def save(known, tensor, folder, meanwhile=lambda: None):
    """Save one frozen tensor, and return its file."""
    [file] = frozen_files.divide("ps-0.0", {"weight": tensor})
    part = part_writer.Part(1, 0, 1, 1, {}, (), None, [known.take(file, part_writer.copy)])
    meanwhile()
    part_writer.write_part(part, Folder(folder), 0)
    return folder / file.name


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data[1234].add_(1),
        lambda data: data.copy_(data.roll(2)),
        lambda data: data.neg_(),
    ],
)
@pytest.mark.parametrize("dtype", [torch.float64, torch.int8])
def test_frozen_weights_are_linked_until_any_value_changes(tmp_path, change, dtype):
    known, weight = FrozenFiles(), torch.arange(5002).to(dtype)
    first = save(known, weight, tmp_path / "1")
    assert save(known, weight, tmp_path / "2").samefile(first)
    change(weight.data)
    assert save(known, weight, tmp_path / "3").read_bytes().endswith(weight.numpy().tobytes())


def test_frozen_file_is_copied_without_links_and_written_again_if_it_is_gone(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    known, weight = FrozenFiles(), torch.arange(8)
    stored = save(known, weight, tmp_path / "1").read_bytes()
    assert save(known, weight, tmp_path / "2").read_bytes() == stored
    shutil.rmtree(tmp_path / "2")
    assert save(known, weight, tmp_path / "3").read_bytes() == stored
    shutil.rmtree(tmp_path / "3")
    with pytest.raises(ValueError, match="changed frozen weights while"):
        save(known, weight, tmp_path / "4", meanwhile=weight.zero_)


@pytest.fixture
def watched(monkeypatch):
    """Return a function that starts a training with one frozen tensor, which counts as large."""
    monkeypatch.setattr(frozen_files, "COPIED_BYTES", -1)

    def start(tensor):
        known = FrozenFiles()
        known.watch(frozen_files.divide("ps-0.0", {"weight": tensor}))
        return known

    return start


@pytest.mark.parametrize(
    "make",
    [
        lambda: torch.randn(4 * PIECE),
        lambda: torch.randn(PIECE + 1).bfloat16(),
        lambda: torch.arange(9, dtype=torch.int8)[1:],
        lambda: torch.randn(3, 5).t(),
        lambda: torch.tensor(True),
        lambda: torch.empty(0),
    ],
    ids=["large", "odd", "unaligned", "transposed", "scalar", "empty"],
)
def test_first_save_streams_constant_weights_in_bounded_memory(tmp_path, monkeypatch, watched, make):
    weight = make()
    copied = save(FrozenFiles(), weight, tmp_path / "copied")
    monkeypatch.setattr(part_writer, "copy", lambda _: pytest.fail("the weight was copied"))
    tracemalloc.start()  # The pieces are NumPy arrays, which it sees.
    try:
        streamed = save(watched(weight), weight, tmp_path / "streamed")
        assert tracemalloc.get_traced_memory()[1] < 6 * PIECE
    finally:
        tracemalloc.stop()
    assert streamed.read_bytes() == copied.read_bytes()


def test_moving_average_is_copied_for_every_save(tmp_path, watched):
    known = watched(teacher := torch.zeros(8))
    for step in (1, 2):
        file = save(known, teacher.data.fill_(step), tmp_path / str(step), meanwhile=teacher.zero_)
        assert load_file(file)["weight"].tolist() == [step] * 8


def test_change_during_a_slow_write_fails_the_save_even_if_undone_and_the_next_copies(tmp_path, monkeypatch, watched):
    known = watched(weight := torch.ones(8))
    has_continued = threading.Event()

    def write(*arguments, original=Folder.write):
        has_continued.wait()
        weight.neg_()
        file = original(*arguments)
        weight.neg_()
        return file

    monkeypatch.setattr(Folder, "write", write)
    monkeypatch.setattr(part_writer, "WRITING", 1)
    coordinator = launch(Role.COORDINATOR, checkpoint={"everySteps": 100})
    completion = Completion(coordinator, Folder(tmp_path), 2, 1, set, dict, record := Mock())
    completion.begin(1)
    writer = part_writer.PartWriter(0, Folder(tmp_path), lambda each: each.progress or completion.add_part(0, each))
    [file] = frozen_files.divide("ps-0.0", {"weight": weight})
    part = part_writer.Part(1, 0, 1, 1, {}, (), None, [known.take(file, part_writer.copy)])
    writer.stream([part], timeout=0, spare_bytes=lambda: 0)
    has_continued.set()
    writer.write(1, part)
    writer.close()
    completion.close()
    assert "changed frozen weights while" in record.failed.call_args.args[0]
    assert completion.is_owed
    assert load_file(save(known, weight, tmp_path / "next"))["weight"].tolist() == [1] * 8


def test_slow_write_survives_a_merge_if_a_copy_fits(tmp_path, monkeypatch, watched):
    known = watched(weight := torch.ones(8))
    is_reading, has_merged = threading.Event(), threading.Event()

    def read(*arguments, original=frozen_files.fingerprinted_pieces):
        is_reading.set()
        has_merged.wait()
        return original(*arguments)

    monkeypatch.setattr(frozen_files, "fingerprinted_pieces", read)
    reports = []
    writer = part_writer.PartWriter(0, Folder(tmp_path), reports.append)
    [file] = frozen_files.divide("ps-0.0", {"weight": weight})
    part = part_writer.Part(1, 0, 1, 1, {}, (), None, [known.take(file, part_writer.copy)])
    writer.stream([part], timeout=0, spare_bytes=lambda: is_reading.wait() and PIECE)
    weight.neg_()
    has_merged.set()
    writer.write(1, part)
    writer.close()
    assert file.name in [each.name for each in reports[-1].files]
    assert load_file(next(tmp_path.rglob(file.name)))["weight"].tolist() == [1] * 8


MERGED_ADAPTER = """
import os, signal, time, torch, paceline
from paceline.training.checkpoint import frozen_files, part_writer
frozen_files.COPIED_BYTES = frozen_files.FILE_BYTES = 0
def copy(value, original=part_writer.copy):
    assert getattr(value, "ndim", 0) != 3, "the base was copied"
    return original(value)
part_writer.copy = copy
model = torch.nn.Linear(2, 2)
model.base = torch.nn.Parameter(torch.full((2, 2, 2), 7.0), requires_grad=False)
model.teacher = torch.nn.Parameter(torch.zeros(2), requires_grad=False)
if "fsdp2" in KIND:
    from torch.distributed.fsdp import fully_shard
    torch.distributed.init_process_group("gloo")
    fully_shard(model)
model, optimizer = paceline.distribute(model, torch.optim.SGD([model.weight, model.bias]))
is_resumed = paceline.completed_steps() > 0
for step, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.ones(8, 2))), 900):
    if is_resumed:
        break
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
    model.teacher.data.add_(1)
    if step == 2 and "sigterm" in KIND:
        os.kill(os.getpid(), signal.SIGTERM)
    elif step == 2:
        break
    time.sleep(0.02)
model.base.data.add_(1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ring", "fsdp2", "ring-sigterm", "fsdp2-sigterm"])
def test_streamed_checkpoint_has_the_teacher_of_its_step_and_the_base_before_a_merge(run, tmp_path, kind):
    policy = {"everySteps": 1000 if "sigterm" in kind else 3, "to": str(tmp_path / "saved")}
    outcome = run(edited(MERGED_ADAPTER, {"KIND": repr(kind)}), strategy="AllReduce", checkpoint=policy)
    assert (outcome.code, outcome.result["failed_saves"]) == (0, 0), outcome.output
    [folder] = [file.parent for file in (tmp_path / "saved").rglob("checkpoint.json")]
    assert lookup.problems(Folder(folder), manifest := Folder(folder).manifest()) == []
    saved = {(key, each.mean().item()) for file in folder.glob("*frozen*") for key, each in load_file(file).items()}
    assert saved == {("base", 7), ("teacher", manifest.step)}


def test_frozen_files_stay_small_enough_to_copy(monkeypatch):
    monkeypatch.setattr(frozen_files, "FILE_BYTES", 8)
    sizes = {"a": 1, "b": 1, "c": 5, "d": 1}
    files = frozen_files.divide("ps-0.0", {key: torch.ones(size) for key, size in sizes.items()}, {"e": torch.ones(1)})
    assert ["".join(file.tensors) for file in files] == ["ab", "c", "d", "e"]


def adapted(value, steps):
    """Return a script that fills its frozen weight with a value, and returns the one that it trains with."""

    def script(worker):
        model = torch.nn.Linear(1, 1)
        model.weight.requires_grad_(False).fill_(value)
        optimizer = torch.optim.SGD([model.bias])
        worker.distribute(model, optimizer)
        for _ in range(steps):
            model(torch.ones(1)).backward()
            optimizer.step()
        return model.weight.item()

    return script


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("loaded", [3, 4])
def test_servers_read_frozen_weights_only_if_the_script_has_others(tmp_path, loaded, is_damaged):
    settings = {"workers": 1, "shards": 2, "checkpoint": {"everySteps": 1}}
    together(adapted(3, 1), tmp_path, **settings)
    first, second = (tmp_path / f"checkpoints/step-{step:09d}/ps-0.0.frozen-0.safetensors" for step in (1, 2))
    if is_damaged:
        damage(first)
    with pytest.raises(CheckpointSkipped, match="frozen-0") if is_damaged and loaded != 3 else nullcontext():
        assert together(adapted(loaded, 1), tmp_path, resume=NEWEST, **settings) == [3]
        assert second.samefile(first)


def test_server_keeps_its_workers_waiting_during_a_slow_restore(tmp_path, monkeypatch):
    settings = {"workers": 1, "strategy": "Asynchronous", "checkpoint": {"everySteps": 1}}
    together(adapted(3, 1), tmp_path, **settings)
    sent = []
    reply, read = Channel.reply, SliceLoader.read
    monkeypatch.setattr(worker_connections, "PRESENCE_SECONDS", 0.05)
    monkeypatch.setattr(Channel, "reply", lambda *given: sent.append(given[1]) or reply(*given))
    monkeypatch.setattr(
        SliceLoader, "read", lambda *given: eventually(lambda: FrameKind.WAITING in sent) or read(*given)
    )
    assert together(adapted(4, 0), tmp_path, resume=NEWEST, **settings) == [3]
