"""Checkpoint files are committed atomically, and any corruption is detected."""

import math
import os
import random
import signal
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import obstore
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from paceline.base.files import bounded_reading
from paceline.base.files.content import Content
from paceline.base.storage.folder_store import FolderStore
from paceline.base.storage.object_store import ObjectStore
from paceline.training.checkpoint import manifest
from paceline.training.checkpoint.manifest import Manifest, StoredFile
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.model import state_values
from paceline_core.errors import CheckpointDamaged, CheckpointSkipped, SpecError
from paceline_core.lifecycle.launch import NEWEST, Role
from tests.support.inprocess import launch
from tests.support.runs import damage
from tests.support.s3 import S3Server
from tests.support.seeds import chosen_seed
from tests.support.trainer.checkpoint_files import newest, saved


@dataclass(frozen=True)
class Kept:
    """A checkpoint location, and the folder in which a test can corrupt its files."""

    place: CheckpointLocation
    sampled: int  # One in this many bytes is changed.
    files: Path

    def on_disk(self, place: CheckpointLocation) -> Path:
        return self.files / place.absolute.removeprefix("s3://")


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.cluster)])
def kept(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Kept:
    if request.param == "folder":
        return Kept(Folder(tmp_path / "digits"), 1, tmp_path)
    server: S3Server = request.getfixturevalue("s3_server")
    for name, value in server.environment().items():
        monkeypatch.setenv(name, value)
    return Kept(CheckpointLocation(f"s3://{server.bucket()}/some/where/digits"), 3, server.folder)


def test_newest_checkpoint_is_found_and_read(kept: Kept) -> None:
    for step in (5, 20, 100):
        saved(kept.place, step)
    place, found, problems = lookup.newest(kept.place) or pytest.fail("none")
    assert (place.name, found.step, found.versions, problems) == ("step-000000100", 100, (100,), [])
    assert found.store == {"data/0": "7 it"}
    assert Restored(place).read(found.files[0].name) == b"weights100"


@pytest.mark.sweep_except("folder")
def test_any_flipped_byte_falls_back_to_previous(kept: Kept) -> None:
    before, last = saved(kept.place, 5), saved(kept.place, 10)
    rng = random.Random(seed := chosen_seed())
    print(f"seed {seed}")
    for file in sorted(kept.on_disk(last).iterdir()):
        content = file.read_bytes()
        for place in range(rng.randrange(min(kept.sampled, len(content))), len(content), kept.sampled):
            for bit in (1, 0x20, 0x80):
                changed = bytearray(content)
                changed[place] ^= bit
                file.write_bytes(changed)
                found, problems = newest(kept.place)
                assert found == before, (file.name, place, bit)
                assert problems, "what is passed over is named"
                assert file.name in problems[0]
        file.write_bytes(content)
    assert newest(kept.place) == (last, [])


def test_truncated_missing_or_swapped_file_is_detected(kept: Kept) -> None:
    before, last = saved(kept.place, 5), saved(kept.place, 10)
    other = kept.on_disk(saved(kept.place.inside("another"), 10, b"other's"))
    for file in sorted(kept.on_disk(last).iterdir()):
        content, theirs = file.read_bytes(), (other / file.name).read_bytes()
        cut = [content[:length] for length in range(0, len(content), kept.sampled)]
        for wrong_content in (*cut, content[:-1], content + b"\n", None, theirs):
            if wrong_content is None:
                file.unlink()
            else:
                file.write_bytes(wrong_content)
            assert newest(kept.place)[0] == before, (file.name, wrong_content)
        file.write_bytes(content)
    assert newest(kept.place)[0] == last


def test_damage_that_a_pod_finds_is_skipped_until_that_step_is_saved_again(kept):
    before, last = saved(kept.place, 5), saved(kept.place, 10)
    damage(kept.on_disk(last) / "worker-0.state")
    to = kept.place.absolute.removesuffix("/digits")
    server = replace(launch(Role.SERVER, checkpoint={"everySteps": 1, "to": to}, resume=NEWEST), training="digits")
    restored = Restored.of(server)
    assert (restored.place, restored.read("ps-0.0.parameters.safetensors")) == (last, b"weights10")
    with pytest.raises(CheckpointSkipped, match=r"worker-0\.state: is corrupt"):
        restored.worker_state(0)
    assert Restored.of(server).place == before
    restored.follow(5)
    assert (restored.place, restored.worker_state(0)) == (before, b"weights5")
    last.begin()
    assert saved(kept.place, 10) == Restored.of(server).place


def test_symlinked_checkpoint_file_is_rejected(tmp_path: Path) -> None:
    before, last = saved(Folder(tmp_path), 5), saved(Folder(tmp_path), 10)
    for file in sorted((tmp_path / last.name).iterdir()):
        content = file.read_bytes()
        elsewhere = tmp_path / "elsewhere"
        elsewhere.write_bytes(content)
        file.unlink()
        file.symlink_to(elsewhere)
        assert newest(Folder(tmp_path))[0] == before
        file.unlink()
        file.write_bytes(content)
    assert newest(Folder(tmp_path))[0] == last


def test_lookup_fails_when_all_checkpoints_are_corrupt(kept: Kept) -> None:
    assert lookup.newest(kept.place.inside("nothing")) is None
    (kept.on_disk(saved(kept.place, 5)) / "worker-0.state").unlink()
    with pytest.raises(CheckpointDamaged, match=r"worker-0\.state: is missing"):
        lookup.newest(kept.place)


def test_manifest_with_path_outside_folder_is_refused(kept: Kept) -> None:
    for name in ("../x", "", "..", "checkpoint.json"):
        where = lookup.of_step(kept.place, 1)
        contents = Manifest(1, (1,), "digits", "ab", 1.5, 1, 1, {}, (StoredFile(name, 1, "00"),))
        kept.on_disk(where).mkdir(parents=True, exist_ok=True)
        (kept.on_disk(where) / manifest.FILE).write_text(contents.to_text())
        with pytest.raises(CheckpointDamaged, match="outside its folder"):
            where.manifest()


def test_prune_removes_old_and_abandoned_checkpoints(kept: Kept) -> None:
    for step in (5, 10, 15):
        saved(kept.place, step)
    for unfinished in (7, 20):
        lookup.of_step(kept.place, unfinished).write("x", Content.of(b""))
    kept.place.prune(2)
    names = {p.name for p in kept.on_disk(kept.place).iterdir() if any(p.iterdir())}
    assert names == {"step-000000010", "step-000000015", "step-000000020"}


def test_prune_ignores_skipped_later_checkpoints(kept: Kept) -> None:
    for step in (10, 20, 30):
        saved(kept.place, step)
    lookup.of_step(kept.place, 12).write("x", Content.of(b""))
    saved(kept.place, 15)  # As if resumed from step 10, because steps 20 and 30 were corrupt.
    kept.place.prune(1, 15)
    assert [place.name[-2:] for place in kept.place.complete()] == ["30", "20", "15"]
    assert kept.place.unfinished() == []


def test_unfinished_saves_before_given_step_are_discarded(kept: Kept) -> None:
    saved(kept.place, 10)
    for unfinished in (7, 20, 30):
        lookup.of_step(kept.place, unfinished).write("x", Content.of(b""))
    for before, left in ((30, [10, 30]), (math.inf, [10])):
        lookup.discard_unfinished(kept.place, before)
        names = sorted(path.name for path in kept.on_disk(kept.place).iterdir() if any(path.iterdir()))
        assert names == [f"step-{step:09d}" for step in left]
    lookup.discard_unfinished(kept.place.inside("nowhere"))


def test_discard_keeps_complete_checkpoint(kept: Kept) -> None:
    unfinished = lookup.of_step(kept.place, 4)
    unfinished.write("x", Content.of(b"x"))
    unfinished.discard()
    assert not (kept.on_disk(unfinished) / "x").exists()
    whole = saved(kept.place, 8)
    whole.discard()
    assert newest(kept.place) == (whole, [])
    whole.begin()
    assert kept.place.complete() == []
    assert saved(kept.place, 8) == newest(kept.place)[0], "another attempt saves the same step"


def test_unreadable_paths_do_not_break_discard_or_lookup(tmp_path: Path) -> None:
    Folder(tmp_path / ("x" * 300)).discard()  # The lookup fails, as on a lost mount.
    before = saved(Folder(tmp_path), 5)
    (lookup.of_step(Folder(tmp_path), 6).path / manifest.FILE).mkdir(parents=True)
    found, problems = newest(Folder(tmp_path))
    assert found == before
    assert "checkpoint.json: is not a regular file" in problems[0]


def test_read_error_names_file_and_cause() -> None:
    with pytest.raises(SpecError, match="mem: cannot be read: Input/output error"):
        bounded_reading.whole(Path(f"/proc/{os.getpid()}"), "mem", 100)


def test_prune_continues_after_failed_removal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for step in range(5):
        saved(Folder(tmp_path), step)

    def clear(store: FolderStore, first: str, real: Any = FolderStore.clear) -> None:
        if store.url.endswith("1"):
            raise PermissionError(13, "Permission denied", store.url)
        real(store, first)

    monkeypatch.setattr(FolderStore, "clear", clear)
    with pytest.raises(PermissionError):
        Folder(tmp_path).prune(2)
    assert {path.name[-1] for path in tmp_path.iterdir()} == {"1", "3", "4"}


def test_removing_missing_objects_succeeds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Like GCS and Azure, the local store raises an error for a missing object."""
    monkeypatch.setattr("paceline.base.storage.object_store._opened", lambda _: obstore.store.LocalStore(tmp_path))
    store = ObjectStore("s3://bucket")
    for name in ("a", "b", "c"):
        (tmp_path / name).touch()
    store.remove(["gone"])
    store.remove(["a", "gone", "b", "gone too", "c"])
    assert [*tmp_path.iterdir()] == []


EVENTS = {
    "open",
    "os.mkdir",
    "os.rename",
    "os.remove",
    "os.rmdir",
    "shutil.rmtree",
    "os.chmod",
    "os.scandir",
    "os.listdir",
}


def killed_while_saving(root: Path, most: int) -> bool:
    """Save and prune in a child that is killed after `most` file operations, and return whether it was killed."""
    child = os.fork()
    if child == 0:
        seen = iter(range(most))

        def count(event: str, arguments: tuple[object, ...]) -> None:
            if event in EVENTS and str(root) in str(arguments) and next(seen, None) is None:
                os.kill(os.getpid(), signal.SIGKILL)

        sys.addaudithook(count)
        saved(Folder(root), 15)
        Folder(root).prune(1)
        os._exit(0)
    _, status = os.waitpid(child, 0)
    assert status in (0, signal.SIGKILL)
    return status != 0


def test_kill_during_save_leaves_complete_checkpoint(tmp_path: Path) -> None:
    most, killed = 0, True
    while killed:
        root = tmp_path / f"at-{most}"
        saved(Folder(root), 10)
        killed = killed_while_saving(root, most)
        assert newest(Folder(root))[1] == [], "nothing that is half there is taken for a checkpoint"
        assert newest(Folder(root))[0].name in ("step-000000010", "step-000000015")
        saved(Folder(root), 20)
        Folder(root).prune(1)
        assert [p.name for p in root.iterdir()] == ["step-000000020"], "what was left goes with the next"
        most += 1
    assert most > 10


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.lists(inner, max_size=4).map(tuple)
        | st.dictionaries(st.text() | st.integers(), inner, max_size=4)
    ),
    max_leaves=20,
)


@given(VALUES)
def test_plain_state_values_round_trip(value: Any) -> None:
    assert state_values.decode(state_values.encode(value)) == value


def test_tensors_and_arrays_round_trip() -> None:
    loaded_state = {
        "tensor": torch.arange(6, dtype=torch.bfloat16).view(2, 3),
        "empty": torch.empty(0, 3),
        "array": np.arange(4, dtype=np.float64),
        "number": np.float32(0.5),
        "odd": [float("inf"), float("nan")],
        3: (1, (2,)),
    }
    found = state_values.decode(state_values.encode(loaded_state))
    assert torch.equal(found["tensor"], loaded_state["tensor"])
    assert found["tensor"].dtype == torch.bfloat16
    assert found["empty"].shape == (0, 3)
    assert (found["array"] == loaded_state["array"]).all()
    assert (found["number"], found["odd"][0], found[3]) == (0.5, float("inf"), (1, (2,)))
    assert found["odd"][1] != found["odd"][1]


@pytest.mark.parametrize(
    ("value", "where"), [(object(), "the state: a object"), ({"a": [1, {2}]}, r"\['a'\]\[1\]: a set")]
)
def test_unsavable_value_error_names_its_path(value: object, where: str) -> None:
    with pytest.raises(TypeError, match=where):
        state_values.encode(value)


def test_truncated_state_is_refused() -> None:
    data = state_values.encode({"a": torch.ones(3)})
    rng = random.Random(seed := chosen_seed())
    print(f"seed {seed}")
    for _ in range(200):
        with pytest.raises(CheckpointDamaged):
            state_values.decode(data[: rng.randrange(len(data))])
