"""Rotate a running training's certificates so that its processes can authenticate each other throughout.

First a new CA is announced, and all processes trust it alongside the old one. Once all have read it, the certificates
are replaced with ones from the new CA. The old CA stays trusted until it expires, so a process that has not read the
new files yet is still accepted. The next step depends only on the existing certificates and the time.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from paceline_credentials import EARLY, Authority

SHARE = 2 / 3  # Certificates are renewed after this fraction of their lifetime.


class RotationStep(StrEnum):
    """A step in the rotation of a training's certificates."""

    WAIT = "wait"
    ANNOUNCE = "announce"  # Add a new CA to the trusted ones.
    RENEW = "renew"  # Reissue all certificates from the announced CA.
    FORGET = "forget"  # Remove expired CAs.


@dataclass(frozen=True)
class Validity:
    """The creation and expiry times of a CA and of the certificates that it signs, in Unix time."""

    made: float
    ends: float

    @property
    def due(self) -> float:
        """Return the time at which the certificates are due for renewal."""
        return self.made + SHARE * (self.ends - self.made)


@dataclass(frozen=True)
class Trusted:
    """The trusted CAs, oldest first. `signer` is the index of the CA whose certificates are in use."""

    authorities: tuple[Validity, ...]
    signer: int

    @property
    def announced(self) -> bool:
        """Return True if there is a newer CA that has not signed anything yet."""
        return self.signer < len(self.authorities) - 1


def next_step(trusted: Trusted, now: float, spread: float, may_sign: bool) -> tuple[RotationStep, float]:
    """Return the step to take now and the time of the next check.

    `spread` is the number of seconds after which every process is sure to have read a change. `may_sign` is True if the
    caller holds the announced CA's key.
    """
    current = trusted.authorities[trusted.signer]
    newest = trusted.authorities[-1]
    if now >= current.ends:  # The certificates have expired, so no process can connect.
        return RotationStep.RENEW, now
    if trusted.announced and not may_sign:
        return RotationStep.ANNOUNCE, now
    if trusted.announced:
        at = min(newest.made + spread, current.ends)
        return (RotationStep.RENEW if now >= at else RotationStep.WAIT), at
    if now >= current.due:
        return RotationStep.ANNOUNCE, now
    if any(now >= period.ends for period in trusted.authorities):
        return RotationStep.FORGET, now
    return RotationStep.WAIT, min(current.due, *(period.ends for period in trusted.authorities))


@dataclass(frozen=True)
class RotationChange:
    """A change to write: the CA bundle for all replicas and, on renewal, each replica's new files."""

    step: RotationStep
    authorities: bytes
    issued: Mapping[str, Mapping[str, bytes]]


class Rotation:
    """The certificate rotation of one training. It holds an announced CA's key until that CA has signed."""

    def __init__(
        self, training: str, servers: list[str], workers: Mapping[str, range], seconds: float, spread: float
    ) -> None:
        self._training = training
        self._servers = servers
        self._workers = workers
        self._seconds = seconds
        self._spread = spread
        self._next: Authority | None = None

    def look(self, authorities: bytes, certificate: bytes, now: float) -> tuple[RotationChange | None, float]:
        """Return the change to write now, if any, and the Unix time of the next check. Raises ValueError.

        `authorities` is the current CA bundle, and `certificate` is any replica's current certificate. A change that
        could not be written is returned again.
        """
        existing = x509.load_pem_x509_certificates(authorities)
        trusted = _trusted(existing, x509.load_pem_x509_certificate(certificate))
        if not trusted.announced:
            self._next = None  # The announced CA has signed, so its key can be dropped.
        has_key = self._next is not None and authorities.endswith(self._next.pem)
        step, at = next_step(trusted, now, self._spread, has_key)
        if step is RotationStep.WAIT:
            return None, at
        if step is RotationStep.ANNOUNCE or (step is RotationStep.RENEW and not has_key):
            self._next = Authority(self._training, self._seconds, now)
        last = trusted.signer + 1
        kept = [ca for ca, period in zip(existing[:last], trusted.authorities[:last], strict=True) if now < period.ends]
        bundle = b"".join(map(_pem, kept))
        if step is RotationStep.FORGET or self._next is None:
            return RotationChange(step, bundle, {}), now
        issued = self._next.issue(self._servers, self._workers) if step is RotationStep.RENEW else {}
        return RotationChange(step, bundle + self._next.pem, issued), now


def _trusted(authorities: list[x509.Certificate], certificate: x509.Certificate) -> Trusted:
    signers = [number for number, ca in enumerate(authorities) if ca.subject == certificate.issuer]
    if not signers:
        raise ValueError("the certificate was not issued by any trusted CA")
    return Trusted(tuple(map(_period, authorities)), signers[-1])


def _period(certificate: x509.Certificate) -> Validity:
    return Validity((certificate.not_valid_before_utc + EARLY).timestamp(), certificate.not_valid_after_utc.timestamp())


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
