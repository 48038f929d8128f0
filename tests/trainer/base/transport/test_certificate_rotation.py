"""Certificates rotate during training: new connections use them, and no process restarts."""

import random
import socket
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from cryptography import x509

from paceline.base.transport import endpoint
from paceline.base.transport.tls_contexts import ServerContext, client_context
from paceline.launch.local.certificates import RunCertificates
from paceline_core.errors import ProtocolError, Unreachable
from paceline_core.spec import DistributedTraining
from paceline_credentials import AUTHORITY, Authority, files
from tests.support.inprocess import Cutting, Served, Trainee, equal
from tests.support.runs import Run, manifest
from tests.support.seeds import chosen_seed

pytestmark = pytest.mark.slow

TRAINING = bytes(16)
STEPS, READINGS = 30, 100


class Rotation:
    """The certificates of one server and its workers, rotated as the operator and the runner do."""

    def __init__(self, folder: Path, workers: int = 2, seconds: float = 1000.0) -> None:
        self.folder, self.workers, self.seconds = folder, workers, seconds
        files.write(folder, "test", ["ps-0"], workers, seconds)
        self.names = ("ps-0", *files.ranks(workers))
        self.old = b""
        self.next = Authority("test", seconds)

    def announce(self) -> None:
        self.old, _ = files.read_public(self.folder / "ps-0")
        self._give(self.old + self.next.pem)

    def renew(self) -> None:
        issued = self.next.issue(["ps-0"], files.ranks(self.workers))
        for name in self.names:
            files.replace(self.folder / name, {**issued[name], AUTHORITY: self.old + self.next.pem})

    def forget(self) -> None:
        self._give(self.next.pem)
        self.next = Authority("test", self.seconds)

    def tls(self, name: str) -> str:
        return str(self.folder / name)

    def _give(self, authorities: bytes) -> None:
        for name in self.names:
            files.replace(self.folder / name, {AUTHORITY: authorities})


def copied(folder: Path, to: Path) -> str:
    """Copy the current credentials as plain files and return the new folder."""
    to.mkdir()
    for name in files.FILES:
        (to / name).write_bytes((folder / name).read_bytes())
    return str(to)


class Listener:
    """A TLS listener that reports the outcome of each handshake."""

    def __init__(self, folder: str) -> None:
        self._socket, self._context = socket.create_server(("127.0.0.1", 0)), ServerContext(folder)
        self.address = endpoint.address_of(self._socket)

    def take(self) -> frozenset[str] | str:
        """Return the names in the peer's certificate, or the handshake error."""
        with endpoint.secured(self._socket.accept()[0], self._context) as connection:
            try:
                _, names = endpoint.shake_hands(connection, TRAINING)
            except ProtocolError as error:
                return str(error)
        assert names is not None
        return names

    def meets(self, folder: str) -> tuple[str, str]:
        """Connect and return the client's and the server's errors, which are empty on success."""
        client_errors: list[str] = []

        def call() -> None:
            try:
                endpoint.connect(self.address, TRAINING, "ps-0", folder, 0, 10).close()
                client_errors.append("")
            except Unreachable as error:
                client_errors.append(str(error))

        caller = threading.Thread(target=call)
        caller.start()
        found = self.take()
        caller.join(10)
        return client_errors[0], found if isinstance(found, str) else ""

    def close(self) -> None:
        self._socket.close()


@pytest.mark.parametrize("workers", [1, 2])
def test_rotation_with_cut_connections_keeps_weights(tmp_path: Path, workers: int) -> None:
    """Each step advances the rotation, and cut connections reconnect with the current certificates."""
    seed = chosen_seed()
    print(f"seed {seed}")
    plain = Served(workers=workers)
    expected = trained(plain.address, [{"ordinal": i, "workers": workers} for i in range(workers)])
    plain.stop()
    rotation = Rotation(tmp_path / "tls", workers)
    first = copied(tmp_path / "tls/worker-0", tmp_path / "first")
    server = Served(workers=workers, tls=rotation.tls("ps-0"))
    relay = Cutting(server.address, random.Random(seed), cuts=20, most=60_000)
    worker_options = [{"ordinal": i, "workers": workers, "tls": rotation.tls(f"worker-{i}")} for i in range(workers)]
    try:
        changes = [rotation.announce, rotation.renew, rotation.forget]
        found = trained(relay.address, worker_options, lambda step: changes[step % 3]())
        assert relay.done > 5, "connections were reopened"
        assert equal(found, expected)
        assert server.error is None
        listener = Listener(rotation.tls("ps-0"))  # the server itself may have ended by now
        assert "has no certificate for ps-0 of this training" in listener.meets(first)[0]
        listener.close()
    finally:
        server.stop()
        relay.close()


def trained(
    address: str, worker_options: list[dict[str, object]], change: Callable[[int], None] = lambda _: None
) -> dict[str, torch.Tensor]:
    """The weights after STEPS steps of all workers; `change` is called before each step of the first."""

    def steps(more: dict[str, object]) -> dict[str, torch.Tensor]:
        trainee = Trainee(address, **more)  # type: ignore[arg-type]
        for step in range(STEPS):
            if more["ordinal"] == 0:
                change(step)
            trainee.steps(range(step, step + 1))
        return trainee.weights()

    with ThreadPoolExecutor(len(worker_options)) as pool:
        return next(iter(pool.map(steps, worker_options, timeout=120)))


def test_both_cas_are_trusted_during_rotation(tmp_path: Path) -> None:
    rotation = Rotation(tmp_path / "tls", 1)
    listener = Listener(rotation.tls("ps-0"))
    try:
        old = copied(tmp_path / "tls/worker-0", tmp_path / "old")
        assert listener.meets(old) == ("", "")
        rotation.announce()
        announced = copied(tmp_path / "tls/worker-0", tmp_path / "announced")
        assert listener.meets(rotation.tls("worker-0")) == ("", "")
        assert listener.meets(old) == ("", ""), "who has not read the announcement yet"
        rotation.renew()
        assert listener.meets(rotation.tls("worker-0")) == ("", "")
        assert listener.meets(announced) == ("", ""), "who has not read the new certificate yet"
        rotation.forget()
        assert listener.meets(rotation.tls("worker-0")) == ("", "")
        _, error = listener.meets(announced)
        assert "certificate verify failed" in error, "the old one is trusted no more"
        error, _ = listener.meets(old)
        assert "has no certificate for ps-0 of this training" in error
    finally:
        listener.close()


def test_expired_certificate_is_refused(tmp_path: Path) -> None:
    files.write(tmp_path / "tls", "test", ["ps-0"], 1, seconds=-1)
    listener = Listener(str(tmp_path / "tls/ps-0"))
    try:
        error, _ = listener.meets(str(tmp_path / "tls/worker-0"))
        assert "certificate has expired" in error
    finally:
        listener.close()


def test_certificate_reads_are_atomic_during_rotation(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """OpenSSL rejects a certificate with another version's key, which would fail the training."""
    folder = tmp_path / "tls/ps-0"
    files.write(tmp_path / "tls", "test", ["ps-0"], 1)

    def replace() -> None:
        files.replace(folder, Authority("test").issue(["ps-0"], {})["ps-0"])

    listening = ServerContext(str(folder))
    contexts = [listening.newest()]
    with ThreadPoolExecutor(1) as pool:
        for number in range(READINGS):
            replacing = pool.submit(replace)
            while not replacing.done():
                if number % 2:
                    client_context(str(folder))
                else:
                    contexts.append(listening.newest())
            contexts.append(listening.newest())
    assert len({id(context) for context in contexts}) > READINGS, "each version was read"
    assert not caplog.records
    assert not list((tmp_path / "tls/ps-0").glob("..data.new")), "nothing is left lying about"


def test_unreadable_certificate_keeps_the_previous_one(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    rotation = Rotation(tmp_path / "tls", 1)
    listening = ServerContext(rotation.tls("ps-0"))
    before = listening.newest()
    key = (tmp_path / "tls/ps-0/key.pem").read_text()
    files.replace(tmp_path / "tls/ps-0", {"cert.pem": b"no certificate"})
    assert [listening.newest() for _ in range(3)] == [before] * 3
    (line,) = (r.getMessage() for r in caplog.records)
    assert "the new certificates in" in line
    assert not any(part in line for part in key.splitlines()), "nothing of the key is told"
    rotation.announce()
    rotation.renew()
    assert listening.newest() is not before


def test_certificates_reload_without_symlinks(tmp_path: Path) -> None:
    """A volume may be mounted as plain files."""
    rotation = Rotation(tmp_path / "tls", 1)
    plain = Path(copied(tmp_path / "tls/ps-0", tmp_path / "plain"))
    listening = ServerContext(str(plain))
    before = listening.newest()
    assert listening.newest() is before, "nothing has changed"
    rotation.announce()
    rotation.renew()
    for name in files.FILES:
        (plain / name).write_bytes((tmp_path / "tls/ps-0" / name).read_bytes())
    assert listening.newest() is not before
    assert isinstance(before, ssl.SSLContext)


def a_run(folder: Path, seconds: float) -> RunCertificates:
    training = manifest(["python", "x.py"], security={"certificateSeconds": seconds})
    spec = DistributedTraining.model_validate(training).spec
    certificates = RunCertificates(folder, "test", ["ps-0"], spec)
    certificates.write()
    return certificates


def test_expired_certificates_are_renewed_immediately(tmp_path: Path) -> None:
    certificates = a_run(tmp_path, 10)
    for name, ended in Authority("test", seconds=-1).issue(["ps-0"], files.ranks(2)).items():
        files.replace(tmp_path / name, ended)
    listener = Listener(str(tmp_path / "ps-0"))
    try:
        error, _ = listener.meets(str(tmp_path / "worker-1"))
        assert "certificate has expired" in error
        assert certificates.renew() is None
        assert listener.meets(str(tmp_path / "worker-1")) == ("", "")
    finally:
        listener.close()


def test_certificates_survive_a_clock_correction(tmp_path: Path) -> None:
    tomorrow = time.time() + 86_400
    for name, issued in Authority("test", now=tomorrow).issue(["ps-0"], files.ranks(1)).items():
        (tmp_path / name).mkdir()
        files.replace(tmp_path / name, issued)
    listener = Listener(str(tmp_path / "ps-0"))
    try:
        assert listener.meets(str(tmp_path / "worker-0")) == ("", "")
    finally:
        listener.close()


@pytest.mark.parametrize("fails_at", [1, 2, 3])
@pytest.mark.parametrize("change", [1, 2])  # what is written for the first time: the announcement, the certificates
def test_partial_renewal_is_completed_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: int, fails_at: int
) -> None:
    """Otherwise processes would disagree on the trusted CAs."""
    certificates, began, replace = a_run(tmp_path, 90), time.time(), files.replace
    full_at, written = 3 * (change - 1) + fails_at, 0

    def on_a_full_disk(folder: Path, contents: Mapping[str, bytes]) -> None:
        nonlocal written
        written += 1
        if written == full_at:
            raise OSError("no space left on device")
        replace(folder, contents)

    monkeypatch.setattr(files, "replace", on_a_full_disk)
    errors, announced = [], set()
    for second in range(60, 89):
        monkeypatch.setattr(time, "time", lambda second=second: began + second)
        errors.append(certificates.renew())
        trusted = {name: files.read_public(tmp_path / name)[0] for name in ("ps-0", "worker-0", "worker-1")}
        if files.read_public(tmp_path / "ps-0")[0].count(b"BEGIN") == 2:
            announced.add(len(set(trusted.values())))
    assert [error for error in errors if error] == [
        "could not renew the certificates; retrying: no space left on device"
    ]
    assert announced == {1}, "when the server trusts another, all do"
    signers = [x509.load_pem_x509_certificate(files.read_public(tmp_path / name)[1]).issuer for name in trusted]
    newest = x509.load_pem_x509_certificates(trusted["ps-0"])[-1].subject
    assert signers == [newest] * 3


def test_renewal_failure_is_reported(tmp_path: Path) -> None:
    certificates = a_run(tmp_path, 10)
    (tmp_path / "ps-0/cert.pem").unlink()
    error = certificates.renew()
    assert error is not None
    assert error.startswith("could not renew the certificates; retrying: ")
    assert certificates.renew() is None, "not at once"


SCRIPT = """
import os, pathlib, socket, time, torch, paceline
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(40, 60), torch.nn.BatchNorm1d(60), torch.nn.Linear(60, 3))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
model, optimizer = paceline.distribute(model, optimizer)
certificate = pathlib.Path(os.environ["PACELINE_TLS"], "cert.pem")
SERVERS = {int(address.rpartition(":")[2]) for address in os.environ["PACELINE_SERVERS"].split(",")}
first = before = certificate.read_bytes()

def cut():
    for fd in map(int, os.listdir("/proc/self/fd")):
        try:
            with socket.socket(fileno=os.dup(fd)) as found:
                if found.getpeername()[1] in SERVERS:
                    found.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass

for step in range(1, 31):
    if os.environ.get("WAITS") and step in (10, 20):
        while certificate.read_bytes() == before:
            time.sleep(0.05)
        before = certificate.read_bytes()
        print("renewed at step", step, flush=True)
        cut()
    optimizer.zero_grad()
    x = torch.arange(160, dtype=torch.float32).reshape(4, 40) / 50
    loss = model((x + step + paceline.rank()).sin()).pow(3).mean()
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
"""


@pytest.mark.parametrize("mode", ["Synchronous", "AllReduce"])
def test_run_outlives_its_certificates_with_same_weights(run: Run, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each worker twice waits for new certificates and cuts its connections, by when the first have expired."""
    plain = run(SCRIPT, strategy=mode, servers=2)
    assert plain.code == 0, plain.output
    monkeypatch.setenv("WAITS", "1")
    found = run(SCRIPT, strategy=mode, servers=2, security={"certificateSeconds": 24})
    assert found.code == 0, found.output
    for step in (10, 20):
        assert found.output.count(f"renewed at step {step}\n") == 2, found.output
    assert found.result["duration_seconds"] > 24
    assert found.result["weights_sha256"] == plain.result["weights_sha256"]
    assert found.result["restarts"] == []
    assert "PRIVATE KEY" not in found.output + "".join(p.read_text() for p in found.folder.glob("logs/*"))
