"""Fences: small files in the storage that tell a pod that it has been replaced and must stop writing.

The *holder* of a fence writes its claim when it starts, and polls the file from then on. A claim with a higher epoch
supersedes it, and so does a later claim with the same epoch. It overwrites a claim with a lower epoch.

A higher epoch that is already there at the start proves nothing, because the operator counts from 0 again if a
training's status is reset. So a holder overwrites that one too, and then waits to see whether its owner is alive and
writes it back. A stale fence therefore never stops a training, and no write has to be conditional.
"""

import secrets
import time
from contextlib import suppress
from typing import NamedTuple

import msgspec

from paceline.base import storage
from paceline_core.errors import PacelineError, Superseded
from paceline_core.lifecycle.launch import ProcessSettings

MAX_BYTES = 4096
CONTEST_POLLS = 2  # A live holder has written its claim back after this many of its polls.


class Epoch(NamedTuple):
    """The attempt and incarnation of a pod. A later pod of the same replica has a higher epoch."""

    attempt: int
    incarnation: int


class Claim(msgspec.Struct, frozen=True):
    """The contents of a fence. `epoch` is None if the operator or the trainer is too old to provide it."""

    token: str
    epoch: Epoch | None = None


class Fence:
    """One process's view of the fence `name` in a folder or at a URL, which the replica `holder` claims.

    Any thread may call its methods. A race between them only repeats a request.
    """

    def __init__(self, url: str, name: str, holder: str, launch: ProcessSettings) -> None:
        self._url = url
        self._name = name
        self._holder = holder
        self._launch = launch
        self._epoch = None if launch.attempt is None else Epoch(launch.attempt, launch.incarnation)
        self._own = Claim(secrets.token_hex(16), self._epoch)
        self._has_started = False  # The holder has stored its claim, or another process has read the fence.
        self._first: Claim | None = None  # What the fence held at the start.
        self._verdict = ""  # Why this process is superseded.

    @property
    def is_held(self) -> bool:
        """Return True if this process's replica is the holder."""
        return self._launch.name == self._holder

    @property
    def error(self) -> Superseded | None:
        """Return the `Superseded` error if a poll has found that this process was replaced, or else None."""
        return Superseded(self._verdict) if self._verdict else None

    def poll(self, timeout: float | None = None) -> None:
        """Read the fence to see whether this process was replaced. The holder also writes its claim.

        Raises Superseded if it was replaced, and passes on the errors of the storage.
        """
        if not self._has_started:
            self._start(timeout)
        elif not self._verdict and (claim := self._read(timeout)) and claim != self._own:
            self._judge(claim, timeout)
        if error := self.error:
            raise error

    def await_contest(self) -> None:
        """If the first poll found a newer claim, wait and poll again to see whether that claim's owner is alive.

        A live owner writes its claim back, and this method then raises Superseded.
        """
        if self._has_started and self._is_newer(self._first):
            time.sleep(CONTEST_POLLS * self._launch.timeouts.fence)
            with suppress(PacelineError, OSError):
                self.poll(timeout=0.0)
        if error := self.error:
            raise error

    def check(self) -> None:
        """Raise Superseded if the fence holds a newer claim now. Do nothing if the fence cannot be read.

        This cannot recognize a stale claim, so use it to refuse a write, and never to end a process.
        """
        try:
            claim = self._read(timeout=0.0)
        except (PacelineError, OSError):
            return
        if claim is not None and self._is_newer(claim):
            raise Superseded(self._describe(claim))

    def _start(self, timeout: float | None) -> None:
        if self.is_held:
            with suppress(PacelineError, OSError):  # The write reports a lasting error.
                self._first = self._read(timeout=0.0)
            self._write(timeout)
        else:
            self._first = self._read(timeout)
        self._has_started = True

    def _judge(self, claim: Claim, timeout: float | None) -> None:
        if not self.is_held:
            if claim != self._first and self._is_newer(claim):
                self._verdict = self._describe(claim)
        elif claim.epoch is not None and self._epoch is not None and claim.epoch < self._epoch:
            self._write(timeout)
        else:
            self._verdict = self._describe(claim)

    def _is_newer(self, claim: Claim | None) -> bool:
        if claim is None or claim.epoch is None or self._epoch is None:
            return False
        # The other replicas continue when only the holder is replaced.
        return claim.epoch > self._epoch if self.is_held else claim.epoch.attempt > self._epoch.attempt

    def _describe(self, claim: Claim) -> str:
        name = self._launch.name
        if claim.epoch is not None and self._epoch is not None and claim.epoch.attempt > self._epoch.attempt:
            return (
                f"attempt {claim.epoch.attempt} of this training has started, so {name} of attempt "
                f"{self._epoch.attempt} must stop"
            )
        return f"a newer {name} has started, so this one must stop"

    def _read(self, timeout: float | None) -> Claim | None:
        data = storage.of(self._url, timeout).read(self._name, MAX_BYTES)
        if data is None:
            return None
        try:
            return msgspec.json.decode(data, type=Claim)
        except (msgspec.DecodeError, UnicodeError):
            # An older trainer's claim is a bare token. Anything else is damage, which must not stop a training.
            return Claim(data.decode()) if len(data) == 32 and data.isalnum() else None

    def _write(self, timeout: float | None) -> None:
        storage.of(self._url, timeout).write(self._name, msgspec.json.encode(self._own))
