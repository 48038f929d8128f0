"""Renew the certificates in the Secrets of running trainings. The kubelets propagate them to the pods."""

import asyncio
import logging
from contextlib import suppress

from paceline_core.lifecycle import signatures
from paceline_core.spec import Transport
from paceline_credentials.rotation import Rotation, RotationStep
from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.kubernetes_api.owned_objects import is_current
from paceline_operator.objects import credentials, owned, owner_references
from paceline_operator.objects.pods import Subject

RETRY_SECONDS = 60.0  # Delay after a failed read or write.
EVENTS = {
    RotationStep.ANNOUNCE: "a new CA is trusted alongside the old one; certificates issued by it will follow",
    RotationStep.RENEW: "the Secret has new certificates; new connections use them, and open ones are not affected",
}
log = logging.getLogger("paceline.operator")


class CertificateRotation:
    """The certificate rotation of all trainings. It reads a Secret when a step may be due, and writes that step.

    Everything that must outlive the operator is in the Secret. A new CA's private key exists only in memory until it
    has signed, so another operator process announces a different CA.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # training -> ((uid, scalings), rotation, Unix time of the next check)
        self._known: dict[Key, tuple[tuple[str, int], Rotation, float]] = {}
        self._reported: dict[Key, str] = {}  # The last problem reported.
        self._secrets: dict[Key, Object] = {}  # The Secret as last read or written.

    async def update(self, training: Object, subject: Subject, now: float) -> None:
        """Run the next rotation step if one is due. Problems are reported as events and retried later."""
        if subject.spec.security.transport is not Transport.TLS:
            return
        key = Key(subject.namespace, subject.name)
        name = signatures.secret_name(subject.name, subject.uid)
        known = self._known.get(key)
        version = (subject.uid, subject.scalings)
        if known and known[0] == version and now < known[2]:
            return
        rotation = known[1] if known and known[0] == version else _rotation(subject)
        due = now + RETRY_SECONDS
        try:
            due = await self._step(training, subject, Key(subject.namespace, name), rotation, now)
            self._reported.pop(key, None)
        except Conflict:
            due = now
        except (*TEMPORARY_ERRORS, ObjectRefused, KeyError, TypeError, ValueError) as error:
            await self._report(training, key, f"cannot renew the certificates in the Secret {name}: {error}", now)
        self._known[key] = version, rotation, due

    def last_seen(self, subject: Subject) -> Object | None:
        """Return the training's last known Secret, to restore it if it is deleted: running pods trust only its CA."""
        stored = self._secrets.get(Key(subject.namespace, subject.name))
        if stored is None or not is_current(stored, subject):
            return None
        return {**stored, "metadata": owned.secret(subject, {})["metadata"]}

    async def signing_key(self, subject: Subject) -> str:
        """Return the training's signing key, or "" if it has none. Its Secret is read only if it is not known yet."""
        key = Key(subject.namespace, subject.name)
        stored = self._secrets.get(key)
        if stored is None or not owner_references.is_owned(stored, subject.uid):
            stored = None
            name = signatures.secret_name(subject.name, subject.uid)
            if subject.spec.security.transport is Transport.TLS:
                with suppress(*TEMPORARY_ERRORS, ObjectRefused):  # `update` reports these.
                    stored = await self._cluster.owned("Secret", Key(subject.namespace, name))
            if stored is None or not owner_references.is_owned(stored, subject.uid):
                return ""
            self._secrets[key] = stored
        return credentials.signing_key(stored)

    def forget(self, key: Key) -> None:
        """Drop the state kept for a deleted training."""
        self._secrets.pop(key, None)
        self._known.pop(key, None)
        self._reported.pop(key, None)

    async def _step(self, training: Object, subject: Subject, secret: Key, rotation: Rotation, now: float) -> float:
        """Read the Secret, write any step that is due, and return the time of the next check.

        Raises Conflict and the other errors that `update` catches.
        """
        key = Key(subject.namespace, subject.name)
        before = self.last_seen(subject)
        stored = await self._cluster.owned("Secret", secret)
        if stored is None and before is not None:
            stored = await self._cluster.create_owned(before)
        if stored is None or not owner_references.is_owned(stored, subject.uid):
            raise ValueError("it is missing or has another owner; it will be recreated when the training restarts")
        self._secrets[key] = stored
        change, due = await asyncio.to_thread(rotation.look, *credentials.public(subject.spec, stored), now)
        if change is None:
            return due
        self._secrets[key] = await self._cluster.replace_owned(credentials.changed(stored, change))
        if change.step in EVENTS:
            await self._cluster.post_event(training, "Normal", "CertificatesRenewed", EVENTS[change.step], now)
        return due

    async def _report(self, training: Object, key: Key, problem: str, now: float) -> None:
        if self._reported.get(key) == problem:
            return
        self._reported[key] = problem
        log.warning("%s/%s: %s", key.namespace, key.name, problem)
        with suppress(*TEMPORARY_ERRORS):  # The problem is already logged.
            await self._cluster.post_event(training, "Warning", "CertificatesNotRenewed", problem, now)


def _rotation(subject: Subject) -> Rotation:
    spec = subject.spec
    names = credentials.servers(spec), credentials.workers(spec)
    return Rotation(subject.name, *names, spec.security.certificate_seconds, credentials.spread(spec))
