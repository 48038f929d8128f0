"""A local run's TLS certificates, issued at its start and renewed while it runs."""

import time
from collections.abc import Iterable
from pathlib import Path

from paceline_core.spec import TrainingSpec
from paceline_credentials import AUTHORITY, files
from paceline_credentials.rotation import Rotation

SPREAD_SECONDS = 10.0  # Upper bound for all processes to see new files, which they read for each connection.
RETRY_SECONDS = 5.0


class RunCertificates:
    """One run's certificates, in folder/<process>. The only key kept in memory is that of a CA that has yet to sign."""

    def __init__(self, folder: Path, training: str, servers: Iterable[str], spec: TrainingSpec) -> None:
        self._folder = folder
        self._training = training
        self._seconds = spec.security.certificate_seconds
        self._servers = list(servers)
        self._workers = spec.world_size
        # Write the first server's folder last, because it alone is read to decide what is due.
        self._names = (*files.ranks(self._workers), *reversed(self._servers))
        self._at = 0.0  # Unix time of the next check.
        spread = min(SPREAD_SECONDS, self._seconds / 12)
        self._rotation = Rotation(training, self._servers, files.ranks(self._workers), self._seconds, spread)

    def write(self) -> None:
        """Issue and write the certificates. Raises OSError."""
        files.write(self._folder, self._training, self._servers, self._workers, self._seconds)

    def renew(self) -> str | None:
        """Take the next rotation step if one is due. On failure, return an error message and retry later."""
        now = time.time()  # Certificates use the wall clock.
        if now < self._at:
            return None
        try:
            change, self._at = self._rotation.look(*files.read_public(self._folder / self._servers[0]), now)
            if change is not None:
                for name in self._names:
                    public = {AUTHORITY: change.authorities}
                    files.replace(self._folder / name, {**change.issued.get(name, {}), **public})
        except (OSError, ValueError) as error:
            self._at = now + RETRY_SECONDS
            return f"could not renew the certificates; retrying: {error}"
        return None
