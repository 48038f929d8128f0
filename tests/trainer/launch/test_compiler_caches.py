"""The caches of torch.compile and Triton, on their way from one pod to a new pod of the same training."""

import io
import json
import os
import socket
import sys
import time
import zipfile
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from paceline.base.files import mounts
from paceline.base.storage.folder_store import FolderStore
from paceline.launch._torch import compiler_caches
from paceline.launch.pod import cache_carrier
from paceline.launch.pod.cache_carrier import CacheCarrier
from paceline.launch.record import cache_pieces, stored_logs
from paceline.launch.record.cache_pieces import CachePieces
from paceline.launch.record.stored_logs import LogQuery
from paceline.launch.record.stored_record import StoredRecord
from paceline_core.lifecycle import signatures
from tests.support.records import launch_of, run_pod, settings_of, start_pod
from tests.support.runs import eventually

VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TRITON_HOME")
LIBRARY = compiler_caches.ELF_HEADER.pack(b"\x7fELF", 64, 64, 1).ljust(128, b"\0")
PIECE = "0000000000001-00000000.zip"
KEY = {signatures.KEY_VARIABLE: "the key of this training"}
COMPILE = """
import torch
from torch._dynamo.utils import counters
torch.compile(lambda x: x.sin() + 1)(torch.ones(8))
print("hits", counters["inductor"]["fxgraph_cache_hit"], flush=True)
"""


@pytest.fixture(autouse=True)
def defaults(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in VARIABLES:  # torch sets the first in pytest's process.
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def on_own_disk(monkeypatch):
    """Count the test's folders as a pod's own, even on a machine where they are on a volume."""
    monkeypatch.setattr(mounts, "volume_of", lambda _: None)


def write(folder, files):
    for name, data in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_bytes(data)


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def pieces_of(pod):
    return CachePieces({compiler: Path(pod, compiler).absolute() for compiler in ("inductor", "triton")}, began=0)


def packed(pieces):
    return [data for _, data in pieces.pack(pieces.new_files())]


def carried(files):
    """Return what a new pod has after an old one has stored these files."""
    write("old", files)
    new = pieces_of("new")
    for data in packed(pieces_of("old")):
        new.unpack(data)
    return files_in("new")


def zipped(files):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as piece:
        for name, data in files.items():
            piece.writestr(name, data)
    return buffer.getvalue()


def signed(piece, key=KEY[signatures.KEY_VARIABLE]):
    return signatures.sign(key, f"caches {compiler_caches.processor()}", piece).encode() + piece


def stored_folder():
    return Path("record", cache_pieces.FOLDER, compiler_caches.processor())


def carrier_of(pod, uploads=False, **variables):
    """Return a carrier of Triton's folder in a home of this name."""
    environment = {"HOME": str(Path(pod).absolute()), "TORCHINDUCTOR_CACHE_DIR": "own", **KEY, **variables}
    return CacheCarrier("record", environment, 0.01, uploads)


@contextmanager
def running(carrier):
    carrier.start()
    try:
        yield
    finally:
        carrier.close()


def disk_of(pod):
    """Return the variables that give a real pod its own temporary and home folders."""
    Path(pod).mkdir()
    if mounts.volume_of(Path(pod).resolve()):
        pytest.skip("the temporary folder is on a volume, where caches are left alone")
    return {"TMPDIR": str(Path(pod).absolute()), "HOME": str(Path(pod).absolute()), "LOGNAME": "ada", **KEY}


def log_of(to, pod):
    return b"".join(stored_logs.read(StoredRecord(settings_of(to).location), LogQuery(pod))).decode()


@pytest.mark.parametrize(
    ("name", "data", "is_carried"),
    [
        ("inductor/fxgraph/ab/key/entry", b"graph", True),
        ("inductor/ab/kernel.main.so", LIBRARY, True),
        ("inductor/ab/kernel.so.load_ok", b"", True),
        ("inductor/triton/0/KEY/kernel.cubin", b"kernel", True),
        ("triton/-K_EY/__triton_launcher.cpython-311-x86_64-linux-gnu.so", LIBRARY, True),
        ("inductor/ab/empty.so", b"", False),
        ("inductor/ab/truncated.so", LIBRARY[:-1], False),
        ("inductor/ab/.12.34.tmp", b"half", False),
        ("inductor/locks/key.lock", b"", False),
        ("inductor/precompiled_headers/key.h", b"header", False),
        ("triton/KEY/tmp.pid_1_abc/kernel.cubin", b"half", False),
    ],
)
def test_only_finished_and_reusable_files_are_carried(name, data, is_carried):
    assert carried({name: data}) == ({name: data} if is_carried else {})


def test_links_and_files_of_the_image_are_not_stored():
    write(".", {"secret/key": b"secret", "old/triton/baked": b"kernel"})
    Path("old/triton/file").symlink_to(Path("secret/key").absolute())
    Path("old/triton/folder").symlink_to(Path("secret").absolute())
    os.utime("old/triton/baked", (1, 1))
    assert packed(CachePieces({"triton": Path("old/triton")}, began=time.time_ns() - 10**12)) == []


def test_each_file_is_stored_once_across_pods():
    write("old", {"triton/first": b"1"})
    old = pieces_of("old")
    [data] = packed(old)
    assert packed(old) == []
    new = pieces_of("new")
    new.unpack(data)
    write("new", {"triton/second": b"2"})
    assert [zipfile.ZipFile(io.BytesIO(data)).namelist() for data in packed(new)] == [["triton/second"]]


def test_triton_group_names_the_new_folder_and_is_dropped_if_a_file_is_missing():
    def group(child):
        return json.dumps({"child_paths": {child: f"/another/home/KEY/{child}"}}).encode()

    files = carried({"triton/KEY/__grp__a": group("a"), "triton/KEY/__grp__b": group("b"), "triton/KEY/a": b"kernel"})
    assert files.keys() == {"triton/KEY/__grp__a", "triton/KEY/a"}
    assert json.loads(files["triton/KEY/__grp__a"]) == {"child_paths": {"a": str(Path("new/triton/KEY/a").absolute())}}


def test_limits_hold_for_uploads_and_for_restoring(monkeypatch):
    for name, value in {"LIMIT_BYTES": 300, "FILE_BYTES": 100, "FULL_BYTES": 200, "FILE_OVERHEAD": 0}.items():
        monkeypatch.setattr(cache_pieces, name, value)
    monkeypatch.setattr(cache_pieces, "PIECE_OVERHEAD", 0)
    files = {"triton/0": bytes(101)} | {f"triton/{number}": bytes(100) for number in range(1, 6)}
    write("old", files)
    old = pieces_of("old")
    assert [len(zipfile.ZipFile(io.BytesIO(data)).namelist()) for data in packed(old)] == [2, 1]
    assert old.has_left_out
    pieces_of("new").unpack(zipped(files))
    assert files_in("new").keys() == {"triton/1", "triton/2", "triton/3"}


def test_restoring_keeps_existing_files_and_stays_inside_the_folders(tmp_path):
    write("new", {"triton/own": b"own"})
    unsafe = ["../out", "triton/../../out", f"{tmp_path}/out", f"triton/{tmp_path}/out", "other/out", "triton"]
    pieces_of("new").unpack(zipped(dict.fromkeys([*unsafe, "triton/own", "triton/good"], b"stored")))
    assert files_in(".") == {"new/triton/own": b"own", "new/triton/good": b"stored"}


@pytest.mark.usefixtures("on_own_disk")
@pytest.mark.parametrize("damage", ["truncated", "changed", "oversized", "unsigned", "of another training"])
def test_damaged_or_unsigned_piece_gets_a_warning_and_the_others_are_restored(damage, monkeypatch, capsys):
    monkeypatch.setattr(cache_pieces, "PIECE_BYTES", 1000)
    piece = zipped({"triton/bad": b"kernel"})
    data = signed(piece)
    damaged = {"truncated": data[:-30], "changed": data.replace(b"kernel", b"kerneL"), "oversized": bytes(1000) + data}
    damaged |= {"unsigned": piece, "of another training": signed(piece, "another key")}
    good = signed(zipped({"triton/good": b"kernel"}))
    write(stored_folder(), {PIECE: damaged[damage], "0000000000002-00000000.zip": good})
    carrier_of("new").run()
    assert files_in("new") == {".triton/cache/good": b"kernel"}
    assert f"{PIECE} is not usable" in capsys.readouterr().err


@pytest.mark.usefixtures("on_own_disk")
@pytest.mark.parametrize("reason", ["TRITON_CACHE_DIR", "TRITON_HOME", "volume", "processor"])
def test_nothing_is_restored_to_a_folder_of_the_user_or_on_another_processor(reason, monkeypatch):
    write(stored_folder(), {PIECE: signed(zipped({"triton/kernel": b"kernel", "inductor/graph": b"graph"}))})
    if reason == "volume":
        monkeypatch.setattr(mounts, "volume_of", lambda path: path)
    if reason == "processor":
        write(".", {"cpuinfo": b"flags\t: sse2\n"})
        monkeypatch.setattr(compiler_caches, "CPU_INFO", Path("cpuinfo"))
    carrier_of("new", **({reason: "new"} if reason in VARIABLES else {})).run()
    assert set(os.listdir()) - {"cpuinfo"} == {"record"}


@pytest.mark.usefixtures("on_own_disk")
def test_upload_is_retried_after_an_outage(monkeypatch):
    errors = [OSError("the volume is away")] * 2
    put = FolderStore.put

    def failing(*arguments):
        if errors:
            raise errors.pop()
        put(*arguments)

    monkeypatch.setattr(FolderStore, "put", failing)
    with running(carrier_of("old", uploads=True)):
        write("old", {".triton/cache/kernel": b"kernel"})
        eventually(lambda: list(stored_folder().glob("*.zip")))
    carrier_of("new").run()
    assert files_in("new") == files_in("old")


@pytest.mark.parametrize(
    ("pod", "key", "logs"), [("ps-0", KEY, True), ("worker-0", {}, True), ("worker-0", KEY, False)]
)
def test_only_workers_of_a_training_that_has_a_key_and_stores_logs_carry_caches(pod, key, logs):
    assert cache_carrier.of_pod(launch_of(pod), settings_of("to", logs=logs), key) is None


def test_new_pod_gets_what_a_lost_pod_has_compiled(tmp_path):
    graph = "$TMPDIR/torchinductor_ada/graph"
    pieces = "test/record/*/caches/v2/*/*.zip"
    compiles = f"mkdir $TMPDIR/torchinductor_ada; echo compiled >{graph}; sleep 300"
    with start_pod(tmp_path, launch_of("worker-0"), compiles, variables=disk_of("old")):
        eventually(lambda: list(tmp_path.glob(pieces)))
    script = f"until cat {graph}; do sleep 0.02; done; touch {graph}2; sleep 0.3"
    assert run_pod(tmp_path, launch_of("worker-1", 1, workers=2), script, variables=disk_of("new"))[0] == 0
    assert log_of(tmp_path, "worker-1").endswith("worker-1 compiled\n")
    assert len(list(tmp_path.glob(pieces))) == 1


def test_pod_that_compiles_nothing_writes_no_cache(tmp_path):
    assert run_pod(tmp_path, launch_of("worker-0"), "sleep 0.3", variables=disk_of("pod")) == (0, "")
    assert not list(tmp_path.glob("test/record/*/caches"))
    assert not list(Path("pod").iterdir())


@pytest.mark.slow
def test_pod_starts_and_exits_while_the_storage_is_silent():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        variables = {"AWS_ENDPOINT_URL_S3": endpoint, "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key"}
        script = "sleep 1; exit 3"
        assert run_pod("s3://bucket", launch_of("worker-0"), script, variables=variables | disk_of("pod"))[0] == 3


def test_default_folders_are_those_of_torch_and_triton():
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    folders = compiler_caches.default_folders({"HOME": str(Path.home())})
    assert folders["inductor"] == Path(default_cache_dir())
    assert folders["triton"] == Path(pytest.importorskip("triton.knobs").cache.dir)


@pytest.mark.sweep
def test_new_pod_hits_the_cache_of_a_real_compilation(tmp_path):
    Path("compile.py").write_text(COMPILE)
    script = f"{sys.executable} compile.py"
    with socket.create_server(("127.0.0.1", 0)) as coordinator:
        servers = (f"127.0.0.1:{coordinator.getsockname()[1]}",)
        for attempt, (pod, command) in enumerate([("worker-0", f"{script}; sleep 3"), ("worker-1", script)]):
            launch = replace(launch_of(pod, attempt, workers=2), servers=servers)
            assert run_pod(tmp_path, launch, command, variables=disk_of(pod))[0] == 0
    assert "hits 0" in log_of(tmp_path, "worker-0")
    assert "hits 1" in log_of(tmp_path, "worker-1")


def test_script_does_not_get_the_key_that_signs_caches(tmp_path):
    assert run_pod(tmp_path, launch_of("worker-0"), "env", variables=KEY)[0] == 0
    log = log_of(tmp_path, "worker-0")
    assert KEY[signatures.KEY_VARIABLE] not in log
    assert f"{signatures.PROFILE_KEY_VARIABLE}={signatures.profile_key(KEY[signatures.KEY_VARIABLE])}" in log
