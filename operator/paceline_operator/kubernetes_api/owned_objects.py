"""The objects that a training owns beside its pods: Service, NetworkPolicy, Secret. Nothing is taken from others."""

import asyncio
from collections.abc import Mapping

import paceline_credentials
from paceline_core.spec import Transport
from paceline_operator.kubernetes_api.api_errors import Conflict, ObjectRefused
from paceline_operator.kubernetes_api.cluster import LISTED, Cluster, Key, Object
from paceline_operator.objects import credentials, labels, owned, owner_references
from paceline_operator.objects.pods import Subject
from paceline_operator.settings import Settings

NOT_TRUSTED = (
    "and the pods that run would not trust a new one, so none is added to them: put it back, or set "
    "spec.runPolicy.suspend and resume"
)


class OwnedObjects:
    """Made before the pods, and again when somebody takes them away or changes them."""

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._cluster, self._settings = cluster, settings
        # by training: its uid; and by kind the version that is known to be as it should
        self._settled: dict[Key, tuple[str, dict[str, str]]] = {}

    async def create(
        self, subject: Subject, secret: Object | None = None, runs: bool = False, trusted: bool = False
    ) -> None:
        """Create what is missing; `secret`: the training's, as it was last; `runs`: a pod is only to be replaced.

        `trusted`: pods are there that trust the authority of its Secret, and no other.
        Raises ObjectRefused, also when an object of that name is somebody else's; Conflict.
        """
        again = runs or trusted or self._is_settled(subject)
        await (self.update(subject) if runs else self._create_wanted(subject))
        if subject.spec.security.transport is Transport.TLS:
            await self._create_secret(subject, secret, again, trusted)

    async def update(self, subject: Subject) -> None:
        """Bring those of a training that runs to what they should be; those of others stay.

        Raises ObjectRefused, Conflict.
        """
        if self._is_settled(subject):
            return
        key, versions = Key(subject.namespace, subject.name), dict[str, str]()
        for wanted in self._wanted(subject):
            there = await self._cluster.owned(wanted["kind"], key) or await self._cluster.create_owned(wanted)
            if there is None:
                raise Conflict  # it came between the two
            if owner_references.is_owned(there, subject.uid):
                there = await self._mend(there, wanted)
            versions[wanted["kind"]] = there["metadata"]["resourceVersion"]
        self._settled[key] = subject.uid, versions

    def missed(self, listed: Mapping[tuple[str, Key], str]) -> set[Key]:
        """The trainings of which an object is gone or has changed; `listed`: the versions there are."""
        each = ((kind, key) for key in list(self._settled) for kind in LISTED)
        return {key for kind, key in each if self.differs(kind, key, listed.get((kind, key)))}

    def differs(self, kind: str, key: Key, version: str | None) -> bool:
        """Whether it is news that an object has this version, or is gone (None); `update` then looks at it."""
        if key not in self._settled or self._settled[key][1][kind] == version:
            return False
        del self._settled[key]
        return True

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self._settled.pop(key, None)

    def _is_settled(self, subject: Subject) -> bool:
        return self._settled.get(Key(subject.namespace, subject.name), ("",))[0] == subject.uid

    def _wanted(self, subject: Subject) -> tuple[Object, Object]:
        policy = owned.network_policy(subject, self._settings.namespace, self._settings.metrics_from)
        return owned.service(subject), policy

    async def _create_wanted(self, subject: Subject) -> None:
        key, versions = Key(subject.namespace, subject.name), dict[str, str]()
        for wanted in self._wanted(subject):
            there = await self._cluster.create_owned(wanted)
            if there is None:
                found = await self._cluster.owned(wanted["kind"], key)
                there = await self._mend(check_owner(found, subject, wanted["kind"], subject.name), wanted)
            versions[wanted["kind"]] = there["metadata"]["resourceVersion"]
        self._settled[key] = subject.uid, versions

    async def _mend(self, found: Object, wanted: Object) -> Object:
        """Give it its labels and what is specified, as the API server keeps that; nothing is written that is right."""
        names = {**found["metadata"].get("labels", {}), **wanted["metadata"]["labels"]}
        right = {
            **found,
            "metadata": {**found["metadata"], "labels": names},
            "spec": {**found["spec"], **wanted["spec"]},
        }
        return found if right == found else await self._cluster.replace_owned(right)

    async def _create_secret(self, subject: Subject, before: Object | None, again: bool, trusted: bool) -> None:
        """Certificates are made, and sent, only where they are missing: of many workers they are a megabyte."""
        old, name = None, labels.secret_name(subject.name, subject.uid)
        if subject.scalings:
            old = await self._cluster.owned("Secret", Key(subject.namespace, name))
            if old is not None and is_of_now(old, subject):
                return
        elif again and not await self._cluster.create_owned(owned.secret(subject, {}), dry_run=True):
            return
        if before is None and old is None and trusted:
            raise ObjectRefused("SecretLost", f"the Secret {name} is gone, {NOT_TRUSTED}")
        if before is None:
            servers, workers = credentials.servers(subject.spec), credentials.workers(subject.spec)
            seconds = subject.spec.security.certificate_seconds
            issued = await asyncio.to_thread(paceline_credentials.issue, subject.name, servers, workers, seconds)
            before = owned.secret(subject, issued)
        if old is None:
            await self._cluster.create_owned(before)
        else:  # that of another number of workers, whose pods are gone
            version = {"resourceVersion": old["metadata"]["resourceVersion"]}
            await self._cluster.replace_owned({**before, "metadata": {**before["metadata"], **version}})


def is_of_now(secret: Object, subject: Subject) -> bool:
    """Whether a Secret is this training's, and has certificates for as many workers as there are now."""
    made = secret["metadata"].get("annotations", {}).get(labels.SCALINGS)
    return owner_references.is_owned(secret, subject.uid) and made == str(subject.scalings)


def check_owner(found: Object | None, subject: Subject, kind: str, name: str) -> Object:
    """An object that was there, if it is the training's. Raises ObjectRefused; Conflict when it goes away by itself."""
    if found is None or owner_references.earlier([found], subject.uid):
        raise Conflict
    if not owner_references.is_owned(found, subject.uid):
        raise ObjectRefused("NameTaken", f"a {kind} {name} exists that is not this training's: rename one of them")
    return found
