"""The contract of both stores, read errors of volumes, and the requests of large checkpoints."""

import errno
import io
import math
import os
from dataclasses import replace

import obstore
import pytest

from paceline.base import storage
from paceline.base.files.content import Content
from paceline.base.storage import folder_store, object_store
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline_core.errors import SpecError, StoreRefused, StoreUnreachable
from paceline_core.lifecycle.launch import NEWEST, Role
from tests.support.inprocess import launch
from tests.support.trainer.checkpoint_files import saved


@pytest.fixture(autouse=True)
def buckets_in_memory_and_no_pauses(monkeypatch):
    bucket = obstore.store.MemoryStore()
    monkeypatch.setattr(object_store, "_opened", lambda _: bucket)
    monkeypatch.setattr("paceline.base.storage.store.PAUSE_SECONDS", 0.0)


def fail(patch, call, name, number, times=math.inf):
    """Make a function of `os` fail for the paths that end with a name."""
    real = getattr(os, call)
    failed = []

    def failing(path, *arguments, **options):
        if str(path).endswith(name) and len(failed) < times:
            failed.append(path)
            raise OSError(number, os.strerror(number))
        return real(path, *arguments, **options)

    patch.setattr(os, call, failing)
    return failed


@pytest.mark.parametrize("url", ["", "s3://bucket", "s3://bucket/prefix"])
def test_stores_behave_alike(tmp_path, url):
    store = storage.of(url or str(tmp_path / "new"))
    store.write("a/b/c", b"abc")
    assert store.commit("empty", b"")
    assert (store.copy("a/b/c", "a/d"), store.copy("gone", "a/e")) == (True, False)
    assert store.sizes("") == {"a/b/c": 3, "a/d": 3, "empty": 0}
    assert (sorted(store.names("a")), sorted(store.walk("a"))) == (["b", "d"], ["b/c", "d"])
    assert (store.read("gone"), [*store.pieces("a/d", 3)], [*store.pieces("empty", 0)]) == (None, [b"abc"], [])
    for path, size in (("gone", 0), ("gone", 1), ("a/d", 0), ("a/d", 2), ("a/d", 4)):
        with pytest.raises(FileNotFoundError):
            list(store.pieces(path, size))
    with pytest.raises(SpecError):
        store.read("a/d", 2)
    store.clear(first="empty")
    assert store.names("") == []


def test_pending_copy_is_not_reported_as_done(monkeypatch):
    store = storage.of("az://container")
    store.write("source", b"abc")
    monkeypatch.setattr(obstore, "copy", lambda bucket, _, target: obstore.put(bucket, target, b""))
    assert not store.copy("source", "target")


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE])
@pytest.mark.parametrize(
    ("call", "name", "read", "expected"),
    [
        ("open", "file", lambda store: store.read("sub/file"), b"abc"),
        ("open", "file", lambda store: list(store.pieces("sub/file", 3)), [b"abc"]),
        ("listdir", "sub", lambda store: store.names("sub"), ["file"]),
        ("scandir", "sub", lambda store: store.walk(""), ["sub/file"]),
    ],
)
def test_read_error_is_retried_and_never_means_missing(tmp_path, monkeypatch, number, call, name, read, expected):
    storage.of(str(tmp_path)).write("sub/file", b"abc")
    fail(monkeypatch, call, name, number, times=3)
    with pytest.raises(StoreUnreachable, match=os.strerror(number)):
        read(storage.of(str(tmp_path), timeout=0))
    assert read(storage.of(str(tmp_path))) == expected


def test_read_continues_on_a_new_handle(tmp_path, monkeypatch):
    class StaleAfterOneRead(io.FileIO):
        is_stale = False

        def read(self, count):
            if self.is_stale:
                raise OSError(errno.ESTALE, "Stale file handle")
            self.is_stale = True
            return super().read(count)

    (tmp_path / "file").write_bytes(b"abcde")
    with monkeypatch.context() as patch:
        patch.setattr(folder_store, "PIECE", 2)
        patch.setattr(os, "fdopen", StaleAfterOneRead)
        assert list(storage.of(str(tmp_path)).pieces("file", 5)) == [b"ab", b"cd", b"e"]


@pytest.mark.parametrize(("number", "error"), [(errno.EIO, StoreUnreachable), (errno.EACCES, StoreRefused)])
@pytest.mark.parametrize(("call", "name"), [("open", ".state"), ("open", "checkpoint.json"), ("scandir", "00010")])
def test_unreadable_checkpoint_is_neither_marked_nor_skipped(tmp_path, monkeypatch, call, name, number, error):
    root = Folder(tmp_path / "digits")
    for step in (5, 10):
        saved(root, step)
    policy = {"everySteps": 1, "to": str(tmp_path)}
    server = replace(launch(Role.SERVER, checkpoint=policy, resume=NEWEST), training="digits")
    with monkeypatch.context() as patch:
        patch.setattr("paceline.base.storage.store.TIMEOUT_SECONDS", 0.0)
        fail(patch, call, name, number)
        with pytest.raises(error, match="cannot be read"):
            Restored.of(server).worker_state(0)
        with pytest.raises(error, match="cannot be read"):
            lookup.newest(root)
    failed = fail(monkeypatch, call, name, errno.EIO, times=2)
    assert (Restored.of(server).worker_state(0), len(failed)) == (b"weights10", 2)


def test_requests_and_memory_of_70b_on_256_workers(monkeypatch):
    writes = 3  # A worker's state, the check for a newer format, and more than its share of the coordinator's requests.
    ranges = []

    def put(_bucket, _key, pieces, chunk_size, max_concurrency):
        nonlocal writes
        list(pieces)
        writes += 2 + math.ceil(size / chunk_size)  # An upload is also started and completed.
        assert chunk_size * max_concurrency <= 160 << 20

    monkeypatch.setattr(obstore, "put", put)
    monkeypatch.setattr(object_store.ObjectStore, "_range", lambda *given: ranges.append(given) or [])
    where = lookup.place_of("s3://bucket/step")
    for size in (70 * 10**9 * 4 // 256, 70 * 10**9 * 8 // 256):  # The weights, and AdamW's state.
        where.write("part", Content(size, list))
        list(where.store.pieces("part", size))
        assert math.prod(object_store.BULK_DOWNLOAD.plan(size)) <= 128 << 20
    assert 256 * writes <= 30_000
    assert 256 * len(ranges) <= 51_000
