"""Checkpoints on a real S3 server: refusals, outages and killed saves."""

import os
import signal
import socket
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from obstore.exceptions import GenericError

from paceline import cli
from paceline.base.files.content import Content
from paceline.base.storage import object_store, store_errors
from paceline.base.storage.object_store import ObjectStore
from paceline.cli import commands
from paceline.diagnosis.probe import failure
from paceline.training.checkpoint.manifest import Manifest, StoredFile
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline_core.errors import CheckpointDamaged, StoreRefused, StoreUnreachable
from paceline_core.lifecycle.launch import NEWEST, Role
from tests.support import s3
from tests.support.inprocess import launch
from tests.support.runs import damage, eventually, manifest, write
from tests.support.s3 import S3Server
from tests.support.trainer.checkpoint_files import newest, saved
from tests.support.trainer.object_store import proxy

SAVE = """
import sys
from pathlib import Path
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.manifest import Manifest
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.base.files.content import Content
root = CheckpointLocation(sys.argv[1], timeout=5.0)
where = lookup.of_step(root, 15)
where.begin()
sizes = {"ps-0.0.parameters.safetensors": 11 << 20, "worker-0.state": 10}
files = [where.write(name, Content.of(bytes(size))) for name, size in sizes.items()]
where.commit(Manifest(15, (15,), "digits", "ab" * 32, 1.5, 1, 1, {}, tuple(files)))
root.prune(1)
"""


@pytest.fixture
def place(s3_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> CheckpointLocation:
    for name, value in s3_server.environment().items():
        monkeypatch.setenv(name, value)
    return CheckpointLocation(f"s3://{s3_server.bucket()}/digits", timeout=0.0)


def nothing(*_: object) -> None:
    """Let the request pass."""


def on_disk(server: S3Server, place: CheckpointLocation) -> Path:
    return server.folder / place.url.removeprefix("s3://")


@pytest.mark.slow
@pytest.mark.parametrize("carried_out", [False, True])
def test_kill_during_upload_leaves_complete_checkpoint(
    s3_server: S3Server,
    place: CheckpointLocation,
    tmp_path: Path,
    carried_out: bool,
) -> None:
    count, killed = 0, True
    while killed:
        root = CheckpointLocation(f"s3://{s3_server.bucket()}/digits", timeout=0.0)
        saved(root, 10)
        killed = killed_while_saving(s3_server, root, count, carried_out, tmp_path)
        found, problems = newest(root)
        assert problems == [], "nothing that is half there is taken for a checkpoint"
        assert found.name in ("step-000000010", "step-000000015")
        saved(root, 20)
        root.prune(1)
        left = {path.name for path in on_disk(s3_server, root).iterdir() if any(path.iterdir())}
        assert left == {"step-000000020"}, "what was left goes with the next"
        count += 1
    assert count > 10


def killed_while_saving(server: S3Server, root: CheckpointLocation, at: int, carried_out: bool, tmp_path: Path) -> bool:
    """Kill a saving process before or after request number `at`, and return whether it got that far."""
    started = threading.Event()
    child: list[subprocess.Popen[bytes]] = []

    def kill() -> None:
        started.wait(30)
        child[0].kill()
        child[0].wait(30)

    def on_request(number: int, *_: object) -> int | None:
        if number != at:
            return None
        kill()
        return 503  # Otherwise the proxy would forward the request while the test already prunes.

    with proxy(server, *((nothing, on_request) if carried_out else (on_request, nothing))) as relay:
        variables = os.environ | server.environment(relay.endpoint) | {"TMPDIR": str(tmp_path)}
        child.append(subprocess.Popen([sys.executable, "-P", "-c", SAVE, root.url], env=variables))
        started.set()
        code = child[0].wait(60)
    assert code in (0, -signal.SIGKILL)
    return code != 0


def test_multipart_upload_round_trips_and_detects_corruption(
    s3_server: S3Server,
    place: CheckpointLocation,
) -> None:
    content = os.urandom(2 * object_store.LEAST_PIECE + 5)
    step = lookup.of_step(place, 1)
    with proxy(s3_server) as relay, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", relay.endpoint)
        stored = step.write("large", Content.of(content))
        assert sum("partNumber" in request for request in relay.seen) == 3
    restored = Restored(step, new_manifest(stored))
    with restored.local("large") as path:
        assert path.read_bytes() == content
    assert not path.exists(), "it is removed"
    for spoil in (lambda path: damage(path, object_store.PIECE), lambda path: os.truncate(path, 5)):
        spoil(on_disk(s3_server, step) / "large")
        with pytest.raises(CheckpointDamaged, match=f"{step}/large: is corrupt"):
            restored.read("large")


def new_manifest(*files: StoredFile, training: str = "digits") -> Manifest:
    return Manifest(5, (5,), training, "ab" * 32, 1.5, 1, 1, {}, files)


def test_conflicting_commit_is_refused(place: CheckpointLocation) -> None:
    step = lookup.of_step(place, 5)
    step.commit(new_manifest())
    step.commit(new_manifest())  # A retry after a lost response.
    with pytest.raises(
        StoreRefused, match="another process has completed this checkpoint: give trainings with the same name"
    ):
        step.commit(new_manifest(training="another"))
    with pytest.raises(StoreRefused, match=r"worker-0\.state: was changed or deleted after it was written"):
        lookup.of_step(place, 6).commit(new_manifest(StoredFile("worker-0.state", 1, "00" * 32)))
    assert [found.name for found in place.complete()] == ["step-000000005"]


def test_commit_survives_lost_response(s3_server: S3Server, place: CheckpointLocation) -> None:
    lost: list[str] = []

    def lose(_: int, method: str, path: str) -> int | None:
        if method == "PUT" and path.endswith("checkpoint.json") and not lost:
            lost.append(path)
            return 503
        return None

    with proxy(s3_server, nothing, lose) as relay, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", relay.endpoint)
        root = CheckpointLocation(f"s3://{s3_server.bucket()}/digits", timeout=0.0)
        lookup.of_step(root, 5).commit(new_manifest())
        assert [found.name for found in root.complete()] == ["step-000000005"]
    assert lost


REFUSALS = [
    (
        {"AWS_SECRET_ACCESS_KEY": "another"},
        True,
        r"access denied \(403 SignatureDoesNotMatch\): allow the environment's credentials",
    ),
    ({"AWS_ACCESS_KEY_ID": "nobody"}, True, r"request rejected \(404 XAdminUserNotFound\)"),
    ({}, False, "there is no such bucket: create it, or name another in spec.checkpoint.to"),
    (
        {"AWS_ACCESS_KEY_ID": None, "AWS_SECRET_ACCESS_KEY": None, "AWS_METADATA_ENDPOINT": "http://127.0.0.1:1"},
        True,
        "there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the pod a service account",
    ),
    ({"AWS_ENDPOINT_URL": "nowhere"}, True, "AWS_ENDPOINT_URL is 'nowhere': use https://HOST:PORT"),
]


@pytest.mark.parametrize(("changed", "exists", "words"), REFUSALS)
def test_store_refusal_is_reported_with_fix(
    s3_server: S3Server,
    place: CheckpointLocation,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    changed: dict[str, str | None],
    exists: bool,
    words: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for name, value in changed.items():
        if value is None:
            monkeypatch.delenv(name)
        else:
            monkeypatch.setenv(name, value)
    url = f"s3://{s3_server.bucket() if exists else f'none-{os.urandom(4).hex()}'}/some"
    for operation in (
        lambda location: location.complete(),
        lambda location: location.write("x", Content.of(b"")),
        lambda location: location.begin(),
    ):
        with pytest.raises(StoreRefused, match=words):
            operation(CheckpointLocation(url))
    assert cli.main(["checkpoint", "list", url]) == commands.BAD_INPUT
    file = write(tmp_path, "", manifest([sys.executable, "train.py"], checkpoint={"everySteps": 1, "to": url}))
    assert cli.main(["run", str(file), "--run-dir", str(tmp_path / "run")]) == commands.BAD_INPUT
    stderr = capsys.readouterr().err
    assert "spec.checkpoint.to: s3://" in stderr
    assert words.replace("\\", "") in stderr
    assert not (tmp_path / "run").exists()


def test_expired_token_error_suggests_role() -> None:
    answer = "Client error with status code: 400: <Error><Code>ExpiredToken</Code><Message>...</Message></Error>"
    why = store_errors.refused(GenericError(answer), "s3")
    assert why is not None
    assert "has expired" in why
    assert "a role or a service account" in why


def test_private_certificate_needs_ssl_cert_file(
    s3_server: S3Server, place: CheckpointLocation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cert = s3.certificate(tmp_path)
    with s3.running(tmp_path, cert) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.endpoint)
        with pytest.raises(StoreRefused, match="its certificate is not trusted: set SSL_CERT_FILE"):
            CheckpointLocation(f"s3://{server.bucket()}/digits").complete()
        monkeypatch.setenv("SSL_CERT_FILE", str(cert))
        saved(CheckpointLocation(f"s3://{server.bucket()}/digits", timeout=0.0), 5)


@pytest.mark.parametrize("url", ["ftp://bucket/x", "s3://", "s3:///x", "s3://KEY:SECRET@bucket/x", "memory:///x"])
def test_invalid_checkpoint_url_is_refused(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["checkpoint", "list", url]) == commands.BAD_INPUT
    assert "is not a valid checkpoint URL: use s3://BUCKET/PREFIX" in capsys.readouterr().err


def test_store_outage_is_retried_or_reported(
    s3_server: S3Server,
    place: CheckpointLocation,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    away = threading.Event()
    monkeypatch.setattr(object_store, "LIBRARY_SECONDS", 0.0)
    with proxy(s3_server, lambda *_: 503 if away.is_set() else None) as relay:
        monkeypatch.setenv("AWS_ENDPOINT_URL", relay.endpoint)
        root = CheckpointLocation(f"s3://{s3_server.bucket()}/digits", timeout=0.0)
        saved(root, 5)
        away.set()
        for operation in (lambda: newest(root), root.complete, lambda: saved(root, 10), lambda: root.prune(1)):
            with pytest.raises(StoreUnreachable, match="the store returned 503"):
                operation()
        lookup.of_step(root, 10).discard()
        writing = threading.Thread(target=lambda: saved(replace(root, timeout=60.0), 15))
        writing.start()
        eventually(lambda: "the store returned 503; retrying for up to" in caplog.text)
        away.clear()
        writing.join(30)
        assert newest(root)[0].name == "step-000000015"
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    with pytest.raises(StoreUnreachable, match=r"the store cannot be reached \(Connection refused\)"):
        CheckpointLocation(f"s3://{s3_server.bucket()}/digits", timeout=0.0).complete()


def test_long_upload_attempt_resets_retry_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout starts at the first failure, and restarts after an attempt that ran for long."""
    monkeypatch.setattr("paceline.base.storage.store.STABLE_SECONDS", 0.2)
    monkeypatch.setattr("paceline.base.storage.store.PAUSE_SECONDS", 0.05)
    monkeypatch.setattr(object_store, "_opened", nothing)
    store = ObjectStore("s3://bucket", timeout=0.3)
    seconds = [0.4, 0.0, 0.5]

    def send(_: str) -> str:
        if not seconds:
            return "sent"
        threading.Event().wait(seconds.pop(0))
        raise GenericError("status code: 503")

    assert store._do("key", send) == "sent"


def test_unreachable_store_fails_startup_as_retryable(
    place: CheckpointLocation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setattr(lookup, "place_of", lambda url: CheckpointLocation(url, timeout=0.0))
    for resume in (None, NEWEST, f"{place}/test/step-000000004"):
        server_launch = launch(Role.SERVER, checkpoint={"everySteps": 1, "to": place.url}, resume=resume)
        with pytest.raises(StoreUnreachable, match="Connection refused") as caught:
            ResumePoint.of(server_launch)
        assert failure.describe(caught.value)["victim"], "it is started again"


def test_ctrl_c_interrupts_hanging_request(place: CheckpointLocation) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        variables = os.environ | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{silent.getsockname()[1]}"}
        command = [sys.executable, "-P", "-m", "paceline.cli", "checkpoint", "list", place.url]
        with subprocess.Popen(command, env=variables) as process:
            silent.settimeout(60)
            connection, _ = silent.accept()  # it waits for the answer
            process.send_signal(signal.SIGINT)
            assert process.wait(10) == commands.INTERRUPTED
            connection.close()
