"""TLS 1.3 contexts with a training's certificates, which are reloaded when the files are replaced.

A certificate is checked only during the handshake, so open connections are unaffected by its renewal or expiry.
"""

import logging
import ssl
import time
from collections.abc import Callable
from pathlib import Path

from paceline_credentials import AUTHORITY, CERTIFICATE, KEY
from paceline_credentials.files import ATTEMPTS, newest, state

# The key exchange uses the certificates' curve. When OpenSSL 3.0 may choose the curve, a handshake takes four times as
# much server CPU time: 5.3 ms instead of 1.3 ms.
CURVE = "prime256v1"
PAUSE_SECONDS = 0.02  # The pause before rereading files that were replaced during a read.
log = logging.getLogger("paceline")


class ServerContext:
    """The TLS context of a listener that accepts only peers with a certificate of this training."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._last_error = ""
        self._state, self._context = self._read()

    def newest(self) -> ssl.SSLContext:
        """Return a context with the current files, or the previous context while the new files are unreadable."""
        try:
            if self._seen() != self._state:
                self._state, self._context = self._read()
                self._last_error = ""
        except (OSError, ValueError) as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                log.warning("the new certificates in %s cannot be read: %s", self._folder, error)
        return self._context

    def _seen(self) -> tuple[object, ...]:
        """Return the files' fingerprint, or an empty tuple while they are being replaced."""
        try:
            return state(Path(self._folder))
        except FileNotFoundError:
            return ()

    def _read(self) -> tuple[tuple[object, ...], ssl.SSLContext]:
        fingerprint = self._seen()  # Taken before loading, so that a later replacement triggers a reload.
        return fingerprint, _with_credentials(_server, self._folder)


def client_context(folder: str) -> ssl.SSLContext:
    """Return a client context that presents the certificate in `folder` and trusts only the same training."""
    return _with_credentials(lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), folder)


def _server() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0  # Connections are long-lived, and sessions are never resumed.
    return context


def _with_credentials(new_context: Callable[[], ssl.SSLContext], folder: str) -> ssl.SSLContext:
    """Return a TLS context loaded from one consistent version of the files. Raises OSError.

    Loading is retried if the files are replaced meanwhile.
    """
    for attempt in range(ATTEMPTS):
        context = new_context()
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.set_ecdh_curve(CURVE)
        try:
            version = newest(Path(folder))
            context.load_verify_locations(version / AUTHORITY)
            context.load_cert_chain(version / CERTIFICATE, version / KEY)
            break
        except OSError:  # A file is gone, or the key does not match the certificate.
            if attempt == ATTEMPTS - 1:
                raise
            time.sleep(PAUSE_SECONDS)
    return context
