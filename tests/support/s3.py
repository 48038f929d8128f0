"""A real local S3 server, and a proxy in front of it that injects faults."""

import http.client
import itertools
import os
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from paceline.launch.local.ports import unused_port

PROGRAM = Path(os.environ.get("PACELINE_CLUSTER", Path.home() / ".cache/paceline-cluster"), "bin", "versitygw")
NONE_HERE = f"there is no S3 server at {PROGRAM}: `tests/cluster/cluster s3` compiles it (needs Go)"
ACCESS, SECRET = "test-access-id", "of-this-test"
NUMBERS = itertools.count()
OWN_HEADERS = ("connection", "transfer-encoding", "content-length", "date", "server")
Hook = Callable[[int, str, str], int | None]


@dataclass(frozen=True)
class S3Server:
    """An S3 server whose buckets are folders in `folder` and whose objects are files."""

    folder: Path
    endpoint: str

    def bucket(self) -> str:
        """Create a bucket with a new name, because the client library caches what it knows of each."""
        name = f"bucket-{next(NUMBERS)}"
        (self.folder / name).mkdir()
        return name

    def environment(self, endpoint: str | None = None) -> dict[str, str]:
        return {
            "AWS_ENDPOINT_URL": endpoint or self.endpoint,
            "AWS_ACCESS_KEY_ID": ACCESS,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_REGION": "us-east-1",
        }


def certificate(folder: Path) -> Path:
    """Write a self-signed certificate for 127.0.0.1, with its key beside it in key.pem."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "s3")])
    signed = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now, now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), False)
        .sign(key, hashes.SHA256())
    )
    plain, pem = serialization.NoEncryption(), serialization.Encoding.PEM
    (folder / "key.pem").write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))
    (folder / "cert.pem").write_bytes(signed.public_bytes(pem))
    return folder / "cert.pem"


@contextmanager
def running(root: Path, cert: Path | None = None) -> Iterator[S3Server]:
    """Run a server that stores its data in `root`, with TLS if `cert` is given."""
    data, about = root / "objects", root / "about"
    data.mkdir()
    about.mkdir()
    port = unused_port()
    tls = ["--cert", str(cert), "--key", str(cert.with_name("key.pem"))] if cert else []
    own = ["posix", "--sidecar", str(about), str(data)]
    command = [str(PROGRAM), "--port", f"127.0.0.1:{port}", "--quiet", *tls, *own]
    variables = os.environ | {"ROOT_ACCESS_KEY": ACCESS, "ROOT_SECRET_KEY": SECRET}
    with (root / "log").open("wb") as log, subprocess.Popen(command, env=variables, stdout=log, stderr=log) as process:
        try:
            while not answers(port):
                assert process.poll() is None, (root / "log").read_text()
            yield S3Server(data, f"http{'s' if cert else ''}://127.0.0.1:{port}")
        finally:
            process.terminate()


def answers(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), 5).close()
    except OSError:
        return False
    return True


class Proxy:
    """An HTTP proxy with fault hooks.

    `before` and `after` receive each request's number, method and path, before and after it is forwarded. They return
    a status code to send instead of the server's response, or None.
    """

    def __init__(
        self,
        target: str,
        before: Hook = lambda *_: None,
        after: Hook = lambda *_: None,
    ) -> None:
        self.target, self.before, self.after = target.removeprefix("http://"), before, after
        self.seen: list[str] = []
        self.nbytes = Counter[tuple[str, str]]()  # Of the bodies in both directions, by method and object.
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def log_message(self, *_: object) -> None:
                pass

            def do_GET(self) -> None:
                proxy.pass_on(self)

            do_PUT = do_POST = do_DELETE = do_HEAD = do_GET

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.endpoint = f"http://127.0.0.1:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, args=(0.05,), daemon=True).start()

    def pass_on(self, request: BaseHTTPRequestHandler) -> None:
        number = next(self._numbers)
        self.seen.append(f"{request.command} {request.path}")
        body = request.rfile.read(int(request.headers.get("Content-Length", 0)))
        if (code := self.before(number, request.command, request.path)) is not None:
            self.answer(request, code, {}, b"")
            return
        connection = http.client.HTTPConnection(self.target, timeout=30)
        try:
            connection.putrequest(request.command, request.path, skip_host=True, skip_accept_encoding=True)
            for name, value in request.headers.items():  # as they are: they are signed
                connection.putheader(name, value)
            connection.endheaders(body)
            answer = connection.getresponse()
            data = answer.read()
        finally:
            connection.close()
        with self._lock:
            self.nbytes[request.command, request.path.partition("?")[0]] += len(body) + len(data)
        code = self.after(number, request.command, request.path)
        kept = {k: v for k, v in answer.getheaders() if k.lower() not in OWN_HEADERS}
        length = answer.getheader("Content-Length") if request.command == "HEAD" else None
        self.answer(request, code or answer.status, kept, b"" if code else data, length)

    def answer(
        self,
        request: BaseHTTPRequestHandler,
        code: int,
        headers: Mapping[str, str],
        data: bytes,
        length: str | None = None,
    ) -> None:
        try:
            request.send_response(code)
            for name, value in headers.items():
                request.send_header(name, value)
            request.send_header("Content-Length", length or str(len(data)))
            request.end_headers()
            request.wfile.write(data)
        except OSError:
            request.close_connection = True  # who asked is gone

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()
