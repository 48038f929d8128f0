"""Manage a training's Service, NetworkPolicy and Secret. Objects owned by others are never adopted."""

import asyncio
from collections.abc import Mapping

import paceline_credentials
from paceline_core.lifecycle import signatures
from paceline_core.spec import Transport
from paceline_operator.kubernetes_api.api_errors import Conflict, ObjectRefused
from paceline_operator.kubernetes_api.cluster import LISTED, Cluster, Key, Object
from paceline_operator.objects import credentials, labels, owned, owner_references
from paceline_operator.objects.pods import Subject
from paceline_operator.settings import OperatorConfig

NOT_TRUSTED = (
    "and the running pods would not trust a new one, so no pods are created: restore it, or set "
    "spec.runPolicy.suspend and resume"
)


class OwnedObjects:
    """The manager of owned objects. It creates them before the pods and restores them after a deletion or edit."""

    def __init__(self, cluster: Cluster, settings: OperatorConfig) -> None:
        self._cluster = cluster
        self._settings = settings
        # training -> (uid, {kind: resource version known to be correct})
        self._settled: dict[Key, tuple[str, dict[str, str]]] = {}

    async def create(
        self, subject: Subject, secret: Object | None = None, runs: bool = False, trusted: bool = False
    ) -> None:
        """Create the missing objects.

        `secret` is the training's last known Secret. `runs` means that the training is running and only a pod is being
        replaced. `trusted` means that running pods trust that Secret's CA and no other.

        Raises Conflict or ObjectRefused, the latter also if an object of the same name belongs to someone else.
        """
        again = runs or trusted or self._is_settled(subject)
        await (self.update(subject) if runs else self._create_wanted(subject))
        if subject.spec.security.transport is Transport.TLS:
            await self._create_secret(subject, secret, again, trusted)

    async def update(self, subject: Subject) -> None:
        """Restore a running training's objects to their desired state. Objects owned by others are left alone.

        Raises ObjectRefused or Conflict.
        """
        if self._is_settled(subject):
            return
        key = Key(subject.namespace, subject.name)
        versions = dict[str, str]()
        for wanted in self._wanted(subject):
            stored = await self._cluster.owned(wanted["kind"], key) or await self._cluster.create_owned(wanted)
            if stored is None:
                raise Conflict  # It was created between the read and the create call.
            if owner_references.is_owned(stored, subject.uid):
                stored = await self._repair(stored, wanted)
            versions[wanted["kind"]] = stored["metadata"]["resourceVersion"]
        self._settled[key] = subject.uid, versions

    def missed(self, listed: Mapping[tuple[str, Key], str]) -> set[Key]:
        """Return the trainings whose Service or NetworkPolicy was deleted or changed, judging by `listed`."""
        candidates = ((kind, key) for key in list(self._settled) for kind in LISTED)
        return {key for kind, key in candidates if self.differs(kind, key, listed.get((kind, key)))}

    def differs(self, kind: str, key: Key, version: str | None) -> bool:
        """Return True if an object's resource version is not the last one seen, and make the next `update` check it.

        `version` is None for a deleted object.
        """
        if key not in self._settled or self._settled[key][1][kind] == version:
            return False
        del self._settled[key]
        return True

    def forget(self, key: Key) -> None:
        """Drop the state kept for a deleted training."""
        self._settled.pop(key, None)

    def _is_settled(self, subject: Subject) -> bool:
        return self._settled.get(Key(subject.namespace, subject.name), ("",))[0] == subject.uid

    def _wanted(self, subject: Subject) -> tuple[Object, Object]:
        policy = owned.network_policy(subject, self._settings.namespace, self._settings.metrics_from)
        return owned.service(subject), policy

    async def _create_wanted(self, subject: Subject) -> None:
        key = Key(subject.namespace, subject.name)
        versions = dict[str, str]()
        for wanted in self._wanted(subject):
            stored = await self._cluster.create_owned(wanted)
            if stored is None:
                existing = await self._cluster.owned(wanted["kind"], key)
                stored = await self._repair(check_owner(existing, subject, wanted["kind"], subject.name), wanted)
            versions[wanted["kind"]] = stored["metadata"]["resourceVersion"]
        self._settled[key] = subject.uid, versions

    async def _repair(self, existing: Object, wanted: Object) -> Object:
        """Restore an object's labels and desired spec fields. Write nothing if they are already correct."""
        merged_labels = {**existing["metadata"].get("labels", {}), **wanted["metadata"]["labels"]}
        repaired = {
            **existing,
            "metadata": {**existing["metadata"], "labels": merged_labels},
            "spec": {**existing["spec"], **wanted["spec"]},
        }
        return existing if repaired == existing else await self._cluster.replace_owned(repaired)

    async def _create_secret(self, subject: Subject, before: Object | None, again: bool, trusted: bool) -> None:
        """Issue certificates and create the Secret, unless a current one exists.

        With many workers, the Secret takes a megabyte.
        """
        old = None
        name = signatures.secret_name(subject.name, subject.uid)
        if subject.scalings:
            old = await self._cluster.owned("Secret", Key(subject.namespace, name))
            if old is not None and is_current(old, subject):
                return
        elif again and not await self._cluster.create_owned(owned.secret(subject, {}), dry_run=True):
            return
        if before is None and old is None and trusted:
            raise ObjectRefused("SecretLost", f"the Secret {name} is gone, {NOT_TRUSTED}")
        if before is None:
            servers = credentials.servers(subject.spec)
            workers = credentials.workers(subject.spec)
            seconds = subject.spec.security.certificate_seconds
            issued = await asyncio.to_thread(paceline_credentials.issue, subject.name, servers, workers, seconds)
            before = credentials.with_signing_key(owned.secret(subject, issued), old)
        if old is None:
            await self._cluster.create_owned(before)
        else:  # The old Secret is for another worker count, and its pods are gone.
            version = {"resourceVersion": old["metadata"]["resourceVersion"]}
            await self._cluster.replace_owned({**before, "metadata": {**before["metadata"], **version}})


def is_current(secret: Object, subject: Subject) -> bool:
    """Return True if a Secret belongs to this training and has certificates for the current worker count."""
    scalings = secret["metadata"].get("annotations", {}).get(labels.SCALINGS)
    return owner_references.is_owned(secret, subject.uid) and scalings == str(subject.scalings)


def check_owner(existing: Object | None, subject: Subject, kind: str, name: str) -> Object:
    """Return an existing object if this training owns it.

    Raises Conflict if it is gone or about to be garbage-collected, and ObjectRefused if it belongs to someone else.
    """
    if existing is None or owner_references.earlier([existing], subject.uid):
        raise Conflict
    if not owner_references.is_owned(existing, subject.uid):
        raise ObjectRefused(
            "NameTaken", f"a {kind} {name} already exists and does not belong to this training: rename one of them"
        )
    return existing
