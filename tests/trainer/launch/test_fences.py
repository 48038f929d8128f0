"""Pods that were replaced, but still run and reach the storage, change nothing there and end."""

import json
import subprocess
import sys
import threading
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from paceline.base import storage
from paceline.base.files.content import Content
from paceline.base.storage.fence import Fence
from paceline.base.storage.folder_store import FolderStore
from paceline.launch.local.ports import unused_port
from paceline.launch.pod import fence_watch
from paceline.launch.pod.fence_watch import FenceWatch
from paceline.launch.results.pod_archive import PodArchive
from paceline.launch.results.result_files import PodState
from paceline.training.checkpoint.commit import new_manifest
from paceline.training.checkpoint.storage import folder_probe, lookup
from paceline.training.checkpoint.storage.location import step_of
from paceline_core.errors import StoreUnreachable, Superseded
from paceline_core.lifecycle.launch import NEWEST, ProcessSettings, Role, servers_of
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import validation
from tests.support.runs import environment, eventually, manifest

TIMEOUTS = Timeouts(fence=0.05, retry=1, reconnect=1)
SCRIPT = """
import os, time, torch, paceline
model = torch.nn.Linear(2, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
print("resumed at", paceline.completed_steps())
while not os.path.exists("finish"):
    optimizer.zero_grad()
    model(torch.ones(2)).square().mean().backward()
    optimizer.step()
    time.sleep(0.02)
"""


@pytest.fixture(params=["volume", pytest.param("s3", marks=pytest.mark.cluster)])
def to(request, tmp_path, monkeypatch):
    """An empty storage location."""
    if request.param == "volume":
        return str(tmp_path / "storage")
    server = request.getfixturevalue("s3_server")
    for name, value in server.environment().items():
        monkeypatch.setenv(name, value)
    return f"s3://{server.bucket()}"


def settings(to, attempt, role=None, strategy="AllReduce", uid="0a", **more):
    """Return what the operator passes to a pod, by default that of the control server."""
    checkpoint = {"everySteps": 5, "keep": 2, "to": str(to)}
    document = manifest(["python"], strategy, workers=1, checkpoint=checkpoint, security={"transport": "Insecure"})
    spec = validation.training(document).spec
    more = {"servers": ("127.0.0.1:1",), "uid": uid, "attempt": attempt, "timeouts": TIMEOUTS} | more
    return ProcessSettings(role or servers_of(spec)[0][0], 0, "test", f"{attempt or 0:032x}", spec, **more)


def started(launch):
    """Return the fence of the checkpoints, after the first poll by the pod with these settings."""
    fence = lookup.root(launch).fence
    fence.poll()
    return fence


def save(launch, step):
    location = lookup.of_step(lookup.root(launch), step)
    location.begin()
    file = location.write("worker-0.state", Content.of(b"state"))
    location.commit(new_manifest(launch, step, [step], 1, {}, [file]))


def saved_steps(launch):
    return [step_of(each.name) for each in lookup.root(launch).complete()]


def stored(to):
    store = storage.of(to)
    return {path: store.read(f"test/{path}") for path in store.walk("test")}


def opened(to, attempt, incarnation=0):
    archive = PodArchive(settings(to, attempt, Role.WORKER, incarnation=incarnation), f"{to}/test/results/0a")
    archive.open(resumes=False)
    archive.begin()
    return archive


@pytest.fixture
def start_pod(tmp_path):
    """Return a function that starts a pod's entrypoint in a folder, which gets its log and termination message."""
    processes = []

    def start(launch, folder, *command):
        (tmp_path / folder).mkdir()
        launch = replace(launch, termination_log=str(tmp_path / folder / "message"))
        with (tmp_path / folder / "log").open("w") as log:
            words = [sys.executable, "-m", "paceline.entrypoint", *command]
            variables = environment() | launch.to_environment()
            processes.append(subprocess.Popen(words, env=variables, cwd=tmp_path / folder, stdout=log, stderr=log))
        return processes[-1]

    yield start
    for process in processes:
        process.terminate()
        process.wait()


@pytest.mark.parametrize("newer", [{"attempt": 2}, {"attempt": 1, "incarnation": 7}], ids=["attempt", "coordinator"])
def test_superseded_control_server_changes_no_checkpoint(to, newer):
    old = settings(to, 1)
    new = settings(to, **newer)
    fence = started(old)
    root = lookup.root(old)
    pending = lookup.of_step(root, 30)
    file = pending.write("worker-0.state", Content.of(b"old"))
    started(new)
    for step in (10, 20):
        save(new, step)
    folder_probe.publish(new, resumes=False)
    before = stored(to), sorted(root.store.names(""))
    newest = lookup.of_step(root, 20)
    for change in (
        fence.poll,
        newest.begin,
        partial(newest.write, file.name, Content.of(b"old")),
        partial(newest.write, file.name, Content.of(b"old"), on_staged=lambda: None),
        partial(newest.link, pending, file),
        partial(pending.commit, new_manifest(old, 30, [30], 1, {}, [file])),
        partial(root.prune, 1),
        partial(root.inside("reports").write, "latest", Content.of(b"old")),
    ):
        with pytest.raises(Superseded, match="must stop"):
            change()
    lookup.discard_unfinished(root)
    folder_probe.remove_probes(root)
    assert (stored(to), sorted(root.store.names(""))) == before


def test_workers_continue_with_a_new_coordinator_but_not_with_a_new_attempt(to):
    worker = settings(to, 0, Role.WORKER)
    fence = started(worker)
    started(settings(to, 0, incarnation=7))
    fence.poll()
    save(worker, 10)
    started(settings(to, 1))
    with pytest.raises(Superseded, match="attempt 1 of this training has started, so worker-0 of attempt 0 must stop"):
        fence.poll()


@pytest.mark.parametrize(
    "later",
    [{"attempt": 0}, {"attempt": 3}, {"attempt": 0, "uid": "0b"}, {"attempt": None, "uid": None}],
    ids=["status-reset", "same-attempt", "created-again", "local-run-or-older-operator"],
)
def test_stale_fence_stops_nothing(to, later):
    started(settings(to, 3, incarnation=7))
    opened(to, 3, incarnation=7)
    worker = settings(to, role=Role.WORKER, **later)
    with closing(FenceWatch()) as watch:
        fences = [started(worker)] if worker.uid else []
        for fence in fences:
            fence.poll()  # The control server has not started yet.
        watch.watch_checkpoints(settings(to, **later))
        eventually(lambda: succeeds(partial(save, worker, 10)))
        for fence in fences:
            fence.poll()
        opened(to, later["attempt"]).commit(PodState.SUCCEEDED)
        assert (watch.error, saved_steps(worker)) == (None, [10])


def succeeds(change):
    with suppress(Superseded):
        change()
        return True
    return False


def test_older_pod_that_starts_late_gives_way(to, monkeypatch):
    new = opened(to, 1)
    before = stored(to)
    monkeypatch.setattr("paceline.base.storage.fence.time", type("Clock", (), {"sleep": lambda _: new.fence.poll()}))
    with pytest.raises(Superseded, match="attempt 1 of this training has started"):
        opened(to, 0)
    assert (new.fence.error, stored(to)) == (None, before)


@pytest.mark.parametrize("attempt", [0, None], ids=["operator", "older-operator"])
def test_replaced_worker_changes_no_result(to, attempt):
    old = opened(to, attempt)
    opened(to, attempt, incarnation=7).put("files/best.pt", lambda: [b"new"], 3)
    before = stored(to)
    for change in (
        partial(old.commit, PodState.SUCCEEDED),
        partial(old.put, "files/best.pt", lambda: [b"old"], 3),
        old.mark_latest,
    ):
        with pytest.raises(Superseded, match="a newer worker-0 has started"):
            change()
    assert stored(to) == before


@pytest.mark.parametrize("damage", [b"", b"{", b"\xff" * 32, b'{"token": 1}', bytes(10_000)], ids=len)
def test_damaged_fence_stops_nothing(tmp_path, damage):
    launch = settings(tmp_path, 0)
    fence = started(launch)
    (tmp_path / "test/reports/0a.fence").write_bytes(damage)
    with closing(FenceWatch()) as watch:
        watch.watch(fence, 60).wait()
        save(launch, 10)
        assert (watch.error, saved_steps(launch)) == (None, [10])


def test_control_server_starts_while_the_storage_hangs_and_claims_later(tmp_path, monkeypatch):
    old = started(settings(tmp_path, 0))
    is_back = threading.Event()
    failures = [StoreUnreachable("no answer"), RuntimeError("broken on purpose")]
    write = FolderStore.write

    def unreliable_write(*arguments):
        is_back.wait()
        if failures:
            raise failures.pop()
        write(*arguments)

    monkeypatch.setattr(FolderStore, "write", unreliable_write)
    monkeypatch.setattr(fence_watch, "CLAIM_SECONDS", 0.0)
    with closing(FenceWatch()) as watch:
        watch.watch_checkpoints(settings(tmp_path, 1))
        is_back.set()
        eventually(lambda: not succeeds(old.poll))
        assert watch.error is None


def test_fence_that_cannot_be_read_refuses_no_save(tmp_path, monkeypatch):
    def unreachable(*_, **__):
        raise StoreUnreachable("no answer")

    monkeypatch.setattr(Fence, "_read", unreachable)
    launch = settings(tmp_path, 0)
    save(launch, 10)
    assert saved_steps(launch) == [10]


def test_replaced_worker_pod_ends_without_storing_its_files(tmp_path, start_pod):
    to = str(tmp_path / "storage")
    launch = settings(to, 0, Role.WORKER, results=f"{to}/test/results/0a", weights=str(tmp_path))
    old = start_pod(launch, "old", "sh", "-c", "trap '' TERM; touch ../started; exec sleep 600")
    eventually((tmp_path / "started").exists)
    opened(to, 0, incarnation=7)
    index = Path(to, "test/results/0a/worker-0.json").read_text()
    assert old.wait(120) == 1
    assert "paceline: a newer worker-0 has started, so this one must stop" in (tmp_path / "old/log").read_text()
    assert Path(to, "test/results/0a/worker-0.json").read_text() == index


@pytest.mark.slow
@pytest.mark.sweep_except("volume-AllReduce", "s3-Synchronous")
@pytest.mark.parametrize("strategy", ["AllReduce", "Synchronous"])
def test_old_attempt_ends_once_a_new_one_starts(to, strategy, tmp_path, start_pod):
    (tmp_path / "train.py").write_text(SCRIPT)

    def start_attempt(attempt):
        address = f"127.0.0.1:{unused_port()}"
        launch = settings(to, attempt, strategy=strategy, servers=(address,), listen=address, resume=NEWEST)
        return (
            start_pod(launch, f"server-{attempt}", sys.executable, "-m", "paceline.server"),
            start_pod(replace(launch, role=Role.WORKER), f"worker-{attempt}", sys.executable, "../train.py"),
        )

    reader = settings(to, None)
    old = start_attempt(0)
    eventually(lambda: bool(saved_steps(reader)))
    new = start_attempt(1)
    assert [pod.wait(120) for pod in old] == [1, 1]
    for pod in ("server-0", "worker-0") if strategy == "AllReduce" else ("server-0",):
        record = json.loads((tmp_path / pod / "message").read_text())
        assert record["kind"] == "Superseded"
        assert record["message"].startswith("attempt 1 of this training has started")
    last = saved_steps(reader)[0]
    eventually(lambda: max(saved_steps(reader), default=0) > last)
    (tmp_path / "worker-1/finish").touch()
    assert [pod.wait(120) for pod in new] == [0, 0]
    assert "resumed at 0\n" not in (tmp_path / "worker-1/log").read_text()
