"""Credentials for one training: its own CA, and a certificate for each replica that names the replica's processes.

The local runner writes them to a folder (paceline_credentials/files.py) and the operator to a Secret. Both renew them
while the training runs (paceline_credentials/rotation.py).
"""

import re
import secrets
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

DOMAIN = "paceline"
NAME = re.compile(rf"(?P<role>[a-z]+)-(?P<first>\d{{1,9}})(?:-(?P<last>\d{{1,9}}))?\.{DOMAIN}")
AUTHORITY, CERTIFICATE, KEY = FILES = ("ca.pem", "cert.pem", "key.pem")  # The files in a process's TLS folder.
SECONDS = 90 * 86400.0  # The default of `security.certificateSeconds`.
# Certificates are backdated to tolerate clock skew: the issuer's clock may be a day ahead until it is corrected.
EARLY = timedelta(days=365)


def host_name(process: str) -> str:
    """Return the certificate DNS name for a process such as worker-3, or for a range such as worker-8-15."""
    return f"{process}.{DOMAIN}"


def names(certificate: Iterable[str], role: str, ordinal: int) -> bool:
    """Return True if one of a certificate's DNS names covers this process."""
    for match in filter(None, map(NAME.fullmatch, certificate)):
        first = int(match["first"])
        last = int(match["last"] or match["first"])
        if match["role"] == role and first <= ordinal <= last:
            return True
    return False


class Authority:
    """The CA of one training. Its private key exists only in this object and is never written.

    The CA and the certificates that it signs expire `seconds` after `now`, which is a Unix time.
    """

    def __init__(self, training: str, seconds: float = SECONDS, now: float | None = None) -> None:
        # Issuers are looked up by name, so CAs that are trusted at the same time need distinct names.
        name = _name(f"{training[:44]} authority {secrets.token_hex(4)}")
        created = datetime.now(UTC) if now is None else datetime.fromtimestamp(now, UTC)
        self._valid = created - EARLY, created + timedelta(seconds=seconds)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._certificate = (
            _builder(name, name, self._key, *self._valid)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .sign(self._key, hashes.SHA256())
        )

    @property
    def pem(self) -> bytes:
        """Return the CA's public certificate as PEM."""
        return self._certificate.public_bytes(serialization.Encoding.PEM)

    def issue(self, servers: Iterable[str], workers: Mapping[str, range]) -> dict[str, dict[str, bytes]]:
        """Return the FILES for each server and each worker replica. `workers` maps a replica to its ranks.

        A server's certificate is also valid for client authentication, because shards connect to each other. A worker's
        is valid only for that. All of them expire with the CA.
        """
        out = {name: self._issue_one(name, True) for name in servers}
        return out | {name: self._issue_one(worker_name(ranks), False) for name, ranks in workers.items()}

    def _issue_one(self, name: str, serves: bool) -> dict[str, bytes]:
        private_key = ec.generate_private_key(ec.SECP256R1())
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if serves else ())]
        certificate = (
            _builder(_name(name), self._certificate.subject, private_key, *self._valid)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(host_name(name))]), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        key = private_key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return {AUTHORITY: self.pem, CERTIFICATE: certificate.public_bytes(serialization.Encoding.PEM), KEY: key}


def issue(
    training: str, servers: Iterable[str], workers: Mapping[str, range], seconds: float = SECONDS
) -> dict[str, dict[str, bytes]]:
    """Return every replica's FILES, valid for `seconds` and signed by a new CA whose key is discarded."""
    return Authority(training, seconds).issue(servers, workers)


def worker_name(ranks: range) -> str:
    """Return the certificate name for these worker ranks."""
    return f"worker-{ranks[0]}" if len(ranks) == 1 else f"worker-{ranks[0]}-{ranks[-1]}"


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, begins: datetime, ends: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
    )
