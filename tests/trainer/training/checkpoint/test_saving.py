"""Parameter servers save checkpoints and resume from them exactly."""

import errno
import logging
import math
import random
import threading
import tracemalloc
import weakref
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch import nn

from paceline.base.files.content import Content
from paceline.base.storage.folder_store import FolderStore
from paceline.base.transport.messages import plain
from paceline.diagnosis.telemetry import metrics
from paceline.training.backends.parameter_server.server import checkpointing
from paceline.training.checkpoint import commit, manifest, part_writer, random_states
from paceline.training.checkpoint.commit import Completion
from paceline.training.checkpoint.part_report import PartReport
from paceline.training.checkpoint.part_writer import Part, PartWriter
from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.control import report_server as reports
from paceline.training.model import optimizer_state, state_values
from paceline.training.recovery import capture
from paceline_core.errors import CheckpointDamaged, CheckpointSkipped, ModelMismatch
from paceline_core.lifecycle.launch import NEWEST, Role
from paceline_core.spec import Level
from paceline_core.updates.buckets import Slice
from tests.support import checkpoint_folder, own_optimizer
from tests.support.inprocess import launch
from tests.support.runs import damage, eventually
from tests.support.together import Worker
from tests.support.trainer.between_steps import seeded
from tests.support.trainer.sampling import no_counting_for_others  # noqa: F401 - a fixture
from tests.support.trainer.saving import (
    CHECKPOINT,
    SAVED,
    STEPS,
    Script,
    batch,
    equal,
    is_saved,
    notes_saves,  # noqa: F401 - a fixture
    train,
    weights,
)

pytestmark = pytest.mark.slow

DRAW: list[Callable[[], float]] = [random.random, numpy.random.random, lambda: torch.rand(1).item()]


def two(worker: Worker) -> None:
    """Train two models, each with its own optimizer."""
    models = [seeded(lambda: nn.Linear(20, 20)) for _ in range(2)]
    optimizers = [torch.optim.SGD(models[0].parameters(), 0.1, momentum=0.9), torch.optim.Adam(models[1].parameters())]
    for model, optimizer in zip(models, optimizers, strict=True):
        worker.distribute(model, optimizer)
    for step in range(worker.session.exchanges[1].number, STEPS):
        for optimizer in optimizers:
            optimizer.zero_grad()
            models[1](models[0](batch(worker.rank, step))).square().mean().backward()
            optimizer.step()


def one_in_the_other(worker: Worker) -> None:
    """Train two nested models, each with an optimizer for its own parameters."""
    first = seeded(lambda: nn.Linear(20, 20))
    models = [first, seeded(lambda: nn.Sequential(first, nn.Linear(20, 20)))]
    optimizers = [torch.optim.Adam(first.parameters(), 0.01), torch.optim.Adam(models[1][1].parameters(), 0.01)]
    for model, optimizer in zip(models, optimizers, strict=True):
        worker.distribute(model, optimizer)
    for step in range(worker.session.exchanges[1].number, STEPS):
        for optimizer in optimizers:
            optimizer.zero_grad()
            models[1](batch(worker.rank, step)).square().mean().backward()
            optimizer.step()


def newest(folder: Path) -> Path:
    return checkpoint_folder.complete(folder / "checkpoints")[0]


@pytest.mark.parametrize(("shards", "later", "gradients"), [(1, 3, {}), (3, 2, {}), (3, 3, {"maxNorm": 0.05})])
@pytest.mark.sweep_except("3-2-gradients1")
def test_every_checkpoint_resumes_to_same_weights(
    tmp_path: Path, shards: int, later: int, gradients: dict[str, float]
) -> None:
    (expected,) = weights(tmp_path / "plain", train, shards=shards, gradients=gradients)
    saves = partial(train, ready=partial(is_saved, tmp_path / "saving"))
    (saving,) = weights(tmp_path / "saving", saves, shards=shards, gradients=gradients, checkpoint=CHECKPOINT)
    assert equal(saving, expected), "saving changes nothing"
    found = checkpoint_folder.complete(tmp_path / "saving" / "checkpoints")
    assert [int(path.name[5:]) for path in found] == [8, 6, 4, 2]
    for path in found:
        settings = {"shards": later, "gradients": gradients, "resume": str(path), "checkpoint": CHECKPOINT}
        (resumed,) = weights(tmp_path / path.name, train, **settings)
        assert equal(resumed, expected), path.name
    again = newest(tmp_path / found[-1].name)
    (resumed,) = weights(tmp_path / "again", train, shards=later, gradients=gradients, resume=str(again))
    assert equal(resumed, expected), "from a checkpoint of a training that resumed from one"


def clipped(worker: Worker, ready: Callable[[int], bool] = lambda _: True) -> None:
    """Train and clip the weights after each step, as for a Wasserstein GAN's critic."""
    model = seeded(lambda: nn.Sequential(nn.Linear(20, 30), nn.Tanh(), nn.Linear(30, 2)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    worker.distribute(model, optimizer)
    for step in range(worker.session.exchanges[0].number, STEPS):
        optimizer.zero_grad()
        model(batch(worker.rank, step)).square().mean().backward()
        optimizer.step()
        for parameter in model.parameters():
            parameter.data.clamp_(-0.1, 0.1)
        eventually(lambda before=step: ready(before))  # type: ignore[misc]


def test_weights_changed_after_step_resume_exactly(tmp_path: Path) -> None:
    (expected,) = weights(tmp_path / "plain", clipped, shards=2)
    saves = partial(clipped, ready=partial(is_saved, tmp_path / "saving"))
    (saving,) = weights(tmp_path / "saving", saves, shards=2, checkpoint=CHECKPOINT)
    assert equal(saving, expected)
    for path in checkpoint_folder.complete(tmp_path / "saving" / "checkpoints"):
        (resumed,) = weights(tmp_path / path.name, clipped, shards=2, resume=str(path))
        assert equal(resumed, expected), path.name


def follows(worker: Worker, ready: Callable[[int], bool] = lambda _: True) -> None:
    """Train, and copy the model into a frozen target network at every checkpoint step."""
    online, target = seeded(lambda: (nn.Linear(20, 20), nn.Linear(20, 20).requires_grad_(False)))
    model = nn.ModuleList([online, target])
    worker.distribute(model, torch.optim.SGD(online.parameters(), lr=0.05))
    optimizer = worker.session.exchanges[0].optimizer
    worker.session.script.loop.data_sets.rank = worker.rank
    for step in range(worker.session.exchanges[0].number, STEPS):
        optimizer.zero_grad()
        x = batch(worker.rank, step)
        (online(x) - target(x) / 2 - x).square().mean().backward()
        optimizer.step()
        if step % 2:
            target.load_state_dict(online.state_dict())
        eventually(lambda before=step: ready(before))  # type: ignore[misc]


@pytest.mark.parametrize("most", [capture.MAX_CHANGED_BYTES, 0])
def test_frozen_target_network_changes_are_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, most: int) -> None:
    """Every worker saves small changes, but only worker 0 saves large ones."""
    monkeypatch.setattr(capture, "MAX_CHANGED_BYTES", most)
    saves = partial(follows, ready=partial(is_saved, tmp_path / "saving"))
    (expected,) = weights(tmp_path / "saving", saves, checkpoint=CHECKPOINT)
    for path in checkpoint_folder.complete(tmp_path / "saving" / "checkpoints"):
        states = [state_values.decode((path / f"worker-{rank}.state").read_bytes()) for rank in (0, 1)]
        assert [len(state["untrained"]) for state in states] == [2, 2 if most else 0]
        (resumed,) = weights(tmp_path / path.name, follows, resume=str(path))
        assert equal(resumed, expected) or not most, path.name


@pytest.mark.parametrize("script", [two, one_in_the_other])
def test_two_models_resume_exactly(tmp_path: Path, script: Script) -> None:
    expected = weights(tmp_path / "whole", script, models=2, shards=2, checkpoint={"everySteps": 6, "keep": 9})
    path = checkpoint_folder.complete(tmp_path / "whole" / "checkpoints")[-1]
    assert checkpoint_folder.manifest(path).versions == (3, 3)  # type: ignore[union-attr]
    resumed = weights(tmp_path / "resumed", script, models=2, resume=str(path))
    assert all(map(equal, resumed, expected))


def test_custom_optimizer_state_resumes_exactly(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = seeded(lambda: nn.Linear(20, 2))
        optimizer = own_optimizer.Counting(model.parameters(), lr=0.5)
        worker.distribute(model, optimizer)
        for step in range(worker.session.exchanges[0].number, STEPS):  # type: ignore[union-attr]
            optimizer.zero_grad()
            model(batch(worker.rank, step)).square().mean().backward()
            optimizer.step()

    settings = {"optimizers": [f"{own_optimizer.__name__}:Counting"], "checkpoint": {"everySteps": 6}}
    (whole,) = weights(tmp_path / "whole", script, shards=2, **settings)
    (again,) = weights(tmp_path / "again", script, shards=3, resume=str(newest(tmp_path / "whole")), **settings)
    assert equal(whole, again)


def test_last_step_checkpoint_resumes_to_final_weights(tmp_path: Path) -> None:
    (expected,) = weights(tmp_path / "whole", train, checkpoint={"everySteps": STEPS})
    (resumed,) = weights(tmp_path / "resumed", train, resume=str(newest(tmp_path / "whole")))
    assert equal(resumed, expected)


def test_every_seconds_triggers_checkpoint(tmp_path: Path) -> None:
    weights(tmp_path / "whole", train, checkpoint={"everySeconds": 0.001, "keep": 99})
    assert newest(tmp_path / "whole")


def test_finished_worker_stays_finished_after_resume(tmp_path: Path) -> None:
    """Worker 1 finishes after three steps, before the checkpoint."""

    left = threading.Event()

    def script(worker: Worker) -> None:
        if worker.rank:
            train(worker, 3)
            worker.session.leave()
            worker.session.leave = lambda: None  # type: ignore[method-assign]
            left.set()
        else:
            train(worker, ready=lambda _: left.is_set())

    settings = {"strategy": "Asynchronous", "checkpoint": {"everySteps": 8}}  # when worker 0 is alone
    weights(tmp_path / "whole", script, **settings)
    path = newest(tmp_path / "whole")
    numbers = [state_values.decode((path / f"worker-{rank}.state").read_bytes())["numbers"] for rank in (0, 1)]
    assert numbers[1] == [3]
    steps_done = [checkpoint_folder.manifest(path).step]  # type: ignore[union-attr]

    def resumed_script(worker: Worker) -> None:
        script(worker)
        steps_done.append(worker.session.exchanges[0].number)

    weights(tmp_path / "resumed", resumed_script, resume=str(path), **settings)
    assert sorted(steps_done[1:]) == [3, STEPS]


@pytest.mark.parametrize("strategy", ["Asynchronous", "BackupWorkers"])
@pytest.mark.sweep_except("Asynchronous")
def test_asynchronous_strategies_resume_and_finish(tmp_path: Path, strategy: str) -> None:
    weights(tmp_path / "whole", train, shards=2, strategy=strategy, checkpoint={"everySteps": 5, "keep": 9})
    numbers: list[int] = []

    def script(worker: Worker) -> None:
        train(worker)
        numbers.append(worker.session.exchanges[0].number)

    path = checkpoint_folder.complete(tmp_path / "whole" / "checkpoints")[-1]
    weights(tmp_path / "resumed", script, shards=3, strategy=strategy, resume=str(path))
    assert numbers == [STEPS, STEPS]


def test_checkpoint_does_not_wait_for_lost_worker(tmp_path: Path) -> None:
    server_launch = launch(Role.SERVER, workers=2, checkpoint=CHECKPOINT)
    away, recorded = set[int](), CheckpointRecord(metrics.of_server("digits", 0, Level.DETAILED))
    saving = Completion(server_launch, Folder(tmp_path), 2, 1, lambda: away, dict, recorded)
    assert saving.begin(2)
    saving.add_part(0, PartReport(2, (2,), ()))
    saving.add_worker_state(0, 2, b"state")
    saving.poll()
    assert not saving.begin(4), "one is on its way"
    away.add(1)
    saving.poll()
    eventually(lambda: not saving.busy)
    saving.close()
    found = checkpoint_folder.manifest(tmp_path / "step-000000002")
    assert found is not None
    assert [file.name for file in found.files] == ["worker-0.state"]


@pytest.mark.parametrize("has_room", [True, False])
def test_large_worker_state_is_staged_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, has_room: bool
) -> None:
    monkeypatch.setattr(reports, "STATE_BYTES", 10_000)
    if not has_room:
        monkeypatch.setattr(reports.tempfile, "TemporaryFile", lambda: Path("/dev/full").open("r+b", buffering=0))

    def ready(step: int) -> bool:
        return is_saved(tmp_path / "saving", step) if has_room else step < 2 or "No space left" in caplog.text

    def averages(worker: Worker, resumed: bool = False) -> None:
        average = nn.Linear(100, 100)
        worker.session.script.register({"average": average})
        worker.session.resume.object_added()
        with torch.no_grad():
            average.weight.fill_(worker.rank)
        train(worker, ready=(lambda _: True) if resumed else ready)
        assert (average.weight == worker.rank).all()

    weights(tmp_path / "saving", averages, checkpoint=CHECKPOINT)
    found = checkpoint_folder.complete(tmp_path / "saving" / "checkpoints")
    assert bool(found) == has_room
    for path in found[-1:]:
        assert [(path / f"worker-{rank}.state").stat().st_size > 40_000 for rank in (0, 1)] == [True, True]
        weights(tmp_path / "resumed", partial(averages, resumed=True), resume=str(path))


def test_overdue_state_does_not_block_later_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    server_launch = launch(Role.SERVER, workers=2, checkpoint=CHECKPOINT)
    recorded = CheckpointRecord(metrics.of_server("digits", 0, Level.DETAILED))
    saving = Completion(server_launch, Folder(tmp_path), 2, 1, set, dict, recorded)
    assert saving.begin(2)
    saving.add_part(0, PartReport(2, (2,), ()))
    saving.add_worker_state(0, 2, b"state")
    assert not saving.begin(4), "it may be on its way"
    monkeypatch.setattr(commit, "STATE_SECONDS", 0.0)
    assert not saving.begin(6)
    eventually(lambda: not saving.busy)
    assert "the state of worker-1 did not arrive" in caplog.text
    assert saving.is_owed
    assert saving.begin(7)
    saving.close()


@pytest.mark.parametrize("in_place", [False, True])
def test_leftovers_of_killed_save_are_removed(tmp_path: Path, in_place: bool) -> None:
    """A replacement coordinator keeps those of later steps, which the workers may still be writing."""
    server_launch = launch(Role.SERVER, checkpoint=CHECKPOINT, output=str(tmp_path), resume=NEWEST, in_place=in_place)
    place, left = Folder(tmp_path / "checkpoints"), {"step-000000007", "step-000000009"}
    for name in left:
        place.inside(name).write("x", Content.of(b""))
    ResumePoint.of(server_launch)
    assert {path.name for path in place.path.iterdir()} == (left if in_place else set())
    saving = Completion(
        server_launch, place, 2, 1, set, dict, CheckpointRecord(metrics.of_server("digits", 0, Level.DETAILED))
    )
    assert saving.begin(8)
    saving.close()
    assert {path.name for path in place.path.iterdir()} == ({"step-000000009"} if in_place else set())


@pytest.mark.parametrize("kept", [b"its place", None])
def test_snapshot_supplies_state_of_lost_worker(tmp_path: Path, kept: bytes | None) -> None:
    server_launch = launch(Role.SERVER, workers=2, checkpoint=CHECKPOINT)
    recorded = CheckpointRecord(metrics.of_server("digits", 0, Level.DETAILED))
    saving = Completion(server_launch, Folder(tmp_path), 2, 1, set, dict, recorded)
    assert saving.begin(2)
    saving.add_part(0, PartReport(2, (2,), ()))
    saving.add_worker_state(0, 2, b"state")
    saving.replaced(1, {2: kept}.__getitem__)
    eventually(lambda: not saving.busy)
    assert saving.begin(4), "the next one is not kept waiting"
    saving.close()
    found = checkpoint_folder.manifest(tmp_path / "step-000000002")
    assert (found is not None) == (kept is not None)
    if kept is not None:
        assert (tmp_path / "step-000000002/worker-1.state").read_bytes() == kept


def test_dropping_worker_abandons_pending_checkpoint(tmp_path: Path) -> None:
    server_launch = launch(Role.SERVER, workers=2, checkpoint=CHECKPOINT)
    least = server_launch.spec.workers.model_copy(update={"min_replicas": 1})
    server_launch = replace(server_launch, spec=server_launch.spec.model_copy(update={"workers": least}))
    away = set[int]()
    recorded = CheckpointRecord(metrics.of_server("digits", 0, Level.DETAILED))
    saving = Completion(server_launch, Folder(tmp_path), 2, 1, lambda: away, dict, recorded)
    for step in (2, 4):
        assert saving.begin(step)
        saving.add_part(0, PartReport(step, (step,), ()))
        saving.add_worker_state(0, step, b"state")
        if step == 2:
            saving.record_dropped(1, b"its last state, perhaps of step 3")
        away.add(1)
        saving.poll()
        eventually(lambda: not saving.busy)
    saving.close()
    assert checkpoint_folder.manifest(tmp_path / "step-000000002") is None
    assert (tmp_path / "step-000000004/worker-1.state").read_bytes() == b"its last state, perhaps of step 3"


@pytest.fixture
def full(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    """Make writing a file of this name fail, once."""
    names: list[str] = []
    real = FolderStore.put

    def write(folder, name, *more):
        if name in names:
            names.remove(name)
            raise OSError(errno.ENOSPC, "No space left on device", f"{folder.url}/{name}")
        return real(folder, name, *more)

    monkeypatch.setattr(FolderStore, "put", write)
    yield names.append
    assert not names


@pytest.mark.parametrize(
    "name",
    ["ps-0.0.parameters.safetensors", "ps-1.0.optimizer.safetensors", "worker-1.state", manifest.FILE],
)
@pytest.mark.sweep_except("ps-1.0.optimizer.safetensors", "worker-1.state", "checkpoint.json")
def test_next_checkpoint_succeeds_after_write_error(
    tmp_path: Path, full: Callable[[str], None], caplog: pytest.LogCaptureFixture, name: str
) -> None:
    (expected,) = weights(tmp_path / "plain", train, shards=2)
    full(name)

    def has_warned() -> bool:
        return "a checkpoint could not be saved, and the training continues" in caplog.text

    with caplog.at_level(logging.WARNING, "paceline"):
        saves = partial(train, ready=lambda step: has_warned() if step == 2 else is_saved(tmp_path / "saving", step))
        (saving,) = weights(tmp_path / "saving", saves, shards=2, checkpoint=CHECKPOINT)
    assert equal(saving, expected)
    assert f"step-000000002/{name}: No space left on device" in caplog.text
    kept = checkpoint_folder.complete(tmp_path / "saving" / "checkpoints")
    assert [path.name for path in kept] == ["step-000000008", "step-000000006", "step-000000004"]


def test_out_of_memory_skips_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_memory(*_: Any) -> Any:
        raise MemoryError("cannot allocate")

    monkeypatch.setattr(checkpointing, "copied", no_memory)
    weights(tmp_path / "saving", train, shards=2, checkpoint=CHECKPOINT)
    assert "cannot allocate" in caplog.text
    assert checkpoint_folder.complete(tmp_path / "saving" / "checkpoints") == []


def test_training_survives_broken_checkpoint_folder(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def breaks_the_folder(worker: Worker) -> None:
        if worker.rank == 0:
            (tmp_path / "volume").rename(tmp_path / "gone")
            (tmp_path / "volume").touch()
        train(worker)

    weights(tmp_path / "saving", breaks_the_folder, checkpoint={"everySteps": 2, "to": str(tmp_path / "volume")})
    assert "Not a directory" in caplog.text


def test_all_servers_skip_same_corrupt_checkpoint(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Only server 2 reads the corrupt file."""
    settings: dict[str, Any] = {"shards": 3, "checkpoint": {**CHECKPOINT, "to": str(tmp_path / "kept")}}
    saves = partial(
        train, ready=lambda step: step % 2 == 1 or step == 0 or (str(tmp_path / "kept/test"), step) in SAVED
    )
    (expected,) = weights(tmp_path / "saving", saves, **settings)
    damage(checkpoint_folder.complete(tmp_path / "kept/test")[0] / "ps-2.0.optimizer.safetensors")
    with pytest.raises(CheckpointSkipped, match="ps-2"):
        weights(tmp_path / "skipping", train, resume=NEWEST, **settings)
    (resumed,) = weights(tmp_path / "resumed", train, resume=NEWEST, **settings)
    assert equal(resumed, expected)
    assert "skipping a checkpoint" in caplog.text


def damaged(path: Path) -> None:
    damage(path / "ps-0.0.optimizer.safetensors")


@pytest.mark.parametrize(
    ("change", "script", "more", "error", "words"),
    [
        (damaged, train, {}, CheckpointDamaged, "ps-0.0.optimizer.safetensors: is corrupt"),
        (lambda _: None, lambda worker: train(worker, width=301), {}, ModelMismatch, "is for a different model"),
        (lambda _: None, two, {}, ModelMismatch, "is for a different model"),
    ],
)
def test_corrupt_or_mismatched_checkpoint_is_refused(
    tmp_path: Path,
    change: Callable[[Path], None],
    script: Script,
    more: dict[str, Any],
    error: type[Exception],
    words: str,
) -> None:
    weights(tmp_path / "whole", train, checkpoint={"everySteps": 4})
    path = newest(tmp_path / "whole")
    change(path)
    with pytest.raises(error, match=words):
        weights(tmp_path / "resumed", script, resume=str(path), **more)


def test_nonfinite_weights_are_not_saved(tmp_path: Path) -> None:
    part_reports: list[dict[str, Any]] = []
    writer = PartWriter(1, Folder(tmp_path), lambda report: part_reports.append(plain(report)))
    for step, value in ((2, 1.0), (4, math.nan), (6, -math.inf)):
        tensors = {"0:0": torch.ones(3), "3:5": torch.tensor([1.0, value]), "mask": torch.tensor([-math.inf])}
        writer.write(step, Part(step, 0, 1, step, tensors, [], None))
    writer.close()
    assert [report.get("error") for report in part_reports] == [
        None,
        *2 * ["the weights are not finite: parameter 3 of model 1"],
    ]


def test_writer_neither_copies_nor_retains_tensors(tmp_path: Path) -> None:
    """Copying a large part into bytes would hold the GIL and pause the training."""
    part_reports: list[dict[str, Any]] = []
    writer = PartWriter(0, Folder(tmp_path), lambda report: part_reports.append(plain(report)))
    state = {"exp_avg": torch.ones(1 << 22), "step": torch.tensor(3.0)}
    kept = weakref.ref(state["exp_avg"])
    part = Part(2, 0, 1, 2, {"0:0": torch.ones(1 << 22)}, [(Slice(0, 0, 1 << 22, 0), state)], None)
    del state
    tracemalloc.start()
    try:
        writer.write(2, part)
        del part
        eventually(lambda: kept() is None)
        _, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        writer.close()
    assert "error" not in part_reports[0]
    assert most < 8 << 20
    held = optimizer_state.unpack((tmp_path / "step-000000002/ps-0.0.optimizer.safetensors").read_bytes())
    assert held[0, 0]["exp_avg"].sum() == 1 << 22


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool, torch.complex64])
@pytest.mark.parametrize("rows", [0, 3, 3000])
def test_tensor_copy_is_contiguous_and_independent(dtype: torch.dtype, rows: int) -> None:
    values = torch.ones(1000, rows, dtype=dtype).T
    copied = part_writer.copy(values)
    values.zero_()
    assert copied.is_contiguous()
    assert torch.equal(copied, torch.ones(rows, 1000, dtype=dtype))


def as_tensors(text: str, dtype: torch.dtype) -> torch.Tensor:
    return torch.frombuffer(bytearray.fromhex(text), dtype=dtype).long()


@pytest.mark.parametrize("before", ["now", "tensors", "numbers"])
def test_rng_state_restores_from_every_stored_format(before: str) -> None:
    held = state_values.decode(state_values.encode(random_states.random_states()))
    if before != "now":
        version, words, gauss = held["python"]
        kind, keys, *rest = held["numpy"]
        held["torch"] = as_tensors(held["torch"], torch.uint8).byte()
        held["python"] = version, as_tensors(words, torch.int32) & 0xFFFFFFFF, gauss
        held["numpy"] = (kind, as_tensors(keys, torch.int32) & 0xFFFFFFFF, *rest)
    if before == "numbers":
        held["python"] = version, held["python"][1].tolist(), gauss
        held["numpy"] = (kind, held["numpy"][1].tolist(), *rest)
    drawn = [draw() for draw in DRAW]
    random_states.set_random_states(held)
    assert [draw() for draw in DRAW] == drawn
