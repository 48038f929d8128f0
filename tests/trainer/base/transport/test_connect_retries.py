"""Connecting backs off, and outlasts a DNS cache that still leads to another pod."""

import socket
import ssl
from contextlib import nullcontext

import pytest

from paceline.base.transport import endpoint
from paceline_core.errors import Unreachable


@pytest.mark.parametrize(("waited", "pause"), [(0, 0.05), (1, 0.05), (10, 0.5), (600, 2)])
def test_retry_pause_grows_with_the_wait(waited: float, pause: float) -> None:
    assert endpoint.retry_pause(waited) == pytest.approx(pause)


@pytest.mark.parametrize(("address", "attempts"), [("ps-0.invalid:7070", 2), ("127.0.0.1:7070", 1), ("[::1]:7070", 1)])
def test_wrong_certificate_is_retried_for_hostnames_only(
    address: str, attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    far = socket.create_server(("127.0.0.1", 0))
    near = socket.create_connection(far.getsockname())
    dialed = []

    def create_connection(*_: object, **__: object) -> socket.socket:
        dialed.append(address)
        if len(dialed) > 1:
            return near
        error = ssl.SSLCertVerificationError()
        error.verify_message = "hostname mismatch"
        raise error

    monkeypatch.setattr(socket, "create_connection", create_connection)
    monkeypatch.setattr(endpoint, "MOVED_SECONDS", 0)
    with near, far, nullcontext() if attempts > 1 else pytest.raises(Unreachable, match="no certificate for ps-0"):
        endpoint.connect(address, bytes(16), "ps-0", None, 30, 10).close()
    assert len(dialed) == attempts
