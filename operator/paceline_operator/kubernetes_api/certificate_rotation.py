"""Renews the certificates in the Secrets of trainings that run; the kubelets bring them into the pods."""

import asyncio
import logging

from paceline_core.spec import Transport
from paceline_credentials.rotation import Rotation, RotationStep
from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.kubernetes_api.owned_objects import is_of_now
from paceline_operator.objects import credentials, labels, owned, owner_references
from paceline_operator.objects.pods import Subject

RETRY_SECONDS = 60.0  # after what could not be read or written
EVENTS = {
    RotationStep.ANNOUNCE: "a new authority is trusted beside the old one; certificates of it follow",
    RotationStep.RENEW: "new certificates are in the Secret; connections that are open go on, new ones use them",
}
log = logging.getLogger("paceline.operator")


class CertificateRotation:
    """Reads a training's Secret when something may be due, and writes the next step into it.

    All that must outlive the operator is in the Secret. A new authority's own key is here alone, until it has signed:
    another operator announces another.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # by training: its uid and scalings, and when to look, in Unix time
        self._known: dict[Key, tuple[tuple[str, int], Rotation, float]] = {}
        self._told: dict[Key, str] = {}  # what was wrong
        self._secrets: dict[Key, Object] = {}  # as it was read or written last

    async def update(self, training: Object, subject: Subject, now: float) -> None:
        """Take the next step, if one is due; what goes wrong is told by an event, and tried again later."""
        if subject.spec.security.transport is not Transport.TLS:
            return
        key, name = Key(subject.namespace, subject.name), labels.secret_name(subject.name, subject.uid)
        known, made_for = self._known.get(key), (subject.uid, subject.scalings)
        if known and known[0] == made_for and now < known[2]:
            return
        rotation = known[1] if known and known[0] == made_for else _rotation(subject)
        at = now + RETRY_SECONDS
        try:
            at = await self._step(training, subject, Key(subject.namespace, name), rotation, now)
            self._told.pop(key, None)
        except Conflict:
            at = now
        except (*TEMPORARY_ERRORS, ObjectRefused, KeyError, TypeError, ValueError) as error:
            await self._tell(training, key, f"the certificates in the Secret {name} are not renewed: {error}", now)
        self._known[key] = made_for, rotation, at

    def last_seen(self, subject: Subject) -> Object | None:
        """The training's Secret as it was, to be made again if somebody took it away: pods trust its authority."""
        found = self._secrets.get(Key(subject.namespace, subject.name))
        if found is None or not is_of_now(found, subject):
            return None
        return {**found, "metadata": owned.secret(subject, {})["metadata"]}

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self._secrets.pop(key, None)
        self._known.pop(key, None)
        self._told.pop(key, None)

    async def _step(self, training: Object, subject: Subject, secret: Key, rotation: Rotation, now: float) -> float:
        """Read, and write what is due; gives when to look again. Raises Conflict, and what `update` names."""
        key, before = Key(subject.namespace, subject.name), self.last_seen(subject)
        found = await self._cluster.owned("Secret", secret)
        if found is None and before is not None:
            found = await self._cluster.create_owned(before)
        if found is None or not owner_references.is_owned(found, subject.uid):
            raise ValueError("it is gone, or is somebody else's; it is made anew when the training begins anew")
        self._secrets[key] = found
        change, at = await asyncio.to_thread(rotation.look, *credentials.public(subject.spec, found), now)
        if change is None:
            return at
        if found.get("immutable"):
            raise ValueError(
                "it was made by an earlier version, which made it immutable; to renew them, set "
                "spec.runPolicy.suspend, delete the Secret and resume"
            )
        self._secrets[key] = await self._cluster.replace_owned(credentials.changed(found, change))
        if change.step in EVENTS:
            await self._cluster.post_event(training, "Normal", "CertificatesRenewed", EVENTS[change.step], now)
        return at

    async def _tell(self, training: Object, key: Key, problem: str, now: float) -> None:
        if self._told.get(key) == problem:
            return
        self._told[key] = problem
        log.warning("%s/%s: %s", key.namespace, key.name, problem)
        try:
            await self._cluster.post_event(training, "Warning", "CertificatesNotRenewed", problem, now)
        except TEMPORARY_ERRORS:
            pass  # it is in the log


def _rotation(subject: Subject) -> Rotation:
    spec = subject.spec
    names = credentials.servers(spec), credentials.workers(spec)
    return Rotation(subject.name, *names, spec.security.certificate_seconds, credentials.spread(spec))
