"""The operator's calls to the API server, apart from kopf's watch of trainings and the leader election."""

import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from operator import itemgetter
from typing import Any
from urllib.parse import quote

from kubernetes.aio import client

from paceline_core.reporting.timestamps import text
from paceline_operator.kubernetes_api import partial_objects
from paceline_operator.kubernetes_api.api_errors import CONFLICT, NOT_FOUND, CallFailed, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.http_client import JSON, NO_QUERY, HttpClient
from paceline_operator.kubernetes_api.namespace_limit import NamespaceLimit
from paceline_operator.kubernetes_api.partial_objects import Read
from paceline_operator.objects import labels
from paceline_operator.observability.metrics import Metrics

Object = dict[str, Any]
OWNED = {  # Kinds that a training owns besides its pods.
    "Service": ("/api/v1", "services"),
    "Secret": ("/api/v1", "secrets"),
    "NetworkPolicy": ("/apis/networking.k8s.io/v1", "networkpolicies"),
}
LISTED = ("Service", "NetworkPolicy")  # Also watched. Not Secrets: permission to list them allows reading them all.
NODE = "Node"  # The only kind whose objects belong to no training.
KINDS = {
    "Pod": ("/api/v1", "pods"),
    NODE: ("/api/v1", "nodes"),
    "Workload": ("/apis/kueue.x-k8s.io/v1beta2", "workloads"),
    **OWNED,
}
RESOURCE = f"/apis/{labels.GROUP}/{labels.VERSION}"
METADATA = f"{JSON};as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"
OF_TRAININGS = {"labelSelector": labels.TRAINING}
# Page sizes for lists, in objects. Larger pages would block the event loop.
PART = 100
PART_OF_METADATA = 250
IN_FLIGHT = 50  # Concurrent writes.
OF_ONE_NAMESPACE = 40  # The same limit for each namespace.


@dataclass(frozen=True)
class Key:
    """The namespace and name of a training."""

    namespace: str
    name: str

    @classmethod
    def of(cls, training: Mapping[str, Any]) -> "Key":
        """Return the key of a resource."""
        return cls(training["metadata"]["namespace"], training["metadata"]["name"])


@dataclass(frozen=True)
class Listed:
    """One entry in a list of all trainings or all pods."""

    key: Key  # The training itself, or the one that the pod belongs to.
    version: int


class Cluster:
    """An API server client that takes and returns plain dicts. Pods and list items are partial objects.

    Methods raise CallFailed unless documented otherwise.
    """

    def __init__(self, api: client.ApiClient, metrics: Metrics, may_write: Callable[[], bool] = lambda: True) -> None:
        self._http = HttpClient(api, metrics, may_write)
        self._writes = NamespaceLimit(IN_FLIGHT, OF_ONE_NAMESPACE)

    async def serves_trainings(self) -> bool:
        """Return True if API discovery lists the CRD."""
        version = f"{labels.GROUP}/{labels.VERSION}"
        groups = (await self._http.call("GET", "/apis"))["groups"]
        if version not in (entry["groupVersion"] for group in groups for entry in group["versions"]):
            return False
        return any(entry["name"] == labels.PLURAL for entry in (await self._http.call("GET", RESOURCE))["resources"])

    async def versions(self, namespace: str | None) -> tuple[dict[str, Listed], dict[str, Listed], int, int]:
        """Return all trainings and their pods by UID, optionally for one namespace, and both lists' versions."""
        trainings, of_trainings = await _listed(self._metadata(RESOURCE, labels.PLURAL, namespace), itemgetter("name"))
        pods, of_pods = await _listed(self._metadata("/api/v1", "pods", namespace, OF_TRAININGS), labels.training_of)
        return trainings, pods, of_trainings, of_pods

    async def owned_versions(self, namespace: str | None) -> dict[tuple[str, Key], str]:
        """Return the version of each owned Service and NetworkPolicy by kind and key, in one or all namespaces."""
        versions = dict[tuple[str, Key], str]()
        for kind in LISTED:
            async for items, _ in self._metadata(*OWNED[kind], namespace, OF_TRAININGS):
                versions |= {
                    (kind, Key(metadata["namespace"], metadata["name"])): metadata["resourceVersion"]
                    for metadata in items
                }
        return versions

    async def _metadata(
        self, group: str, plural: str, namespace: str | None, query: Mapping[str, str] = NO_QUERY
    ) -> AsyncIterator[tuple[list[Object], int]]:
        """Yield the metadata of all objects of a kind in pages, each with the list's resource version."""
        folder = _folder(group, plural, namespace)
        async for items, version in self._http.pages(folder, query, PART_OF_METADATA, METADATA):
            yield [item["metadata"] for item in items], int(version)

    async def training(self, key: Key) -> Object | None:
        """Return the training, or None if it does not exist."""
        return await self._get(_path(key))

    def in_parts(
        self, kind: str, namespace: str | None, selector: str = labels.TRAINING
    ) -> AsyncIterator[tuple[list[Object], str]]:
        """Yield the trainings' current objects of a kind in pages, each with the list's resource version."""
        query = NO_QUERY if kind == NODE else {"labelSelector": selector}
        return self._http.pages(_folder(*KINDS[kind], namespace), query, PART)

    def changes(self, kind: str, namespace: str | None, version: str) -> AsyncIterator[Object]:
        """Yield events for the trainings' objects of a kind after `version`, until the API server closes the watch."""
        return self._http.watch(_folder(*KINDS[kind], namespace), NO_QUERY if kind == NODE else OF_TRAININGS, version)

    async def any_node(self) -> None:
        """List one Node, to test the operator's permission. Raises CallFailed if it is forbidden."""
        await self._http.call("GET", _folder(*KINDS[NODE], None), {"limit": "1"}, read=partial_objects.page)

    async def events(self, namespace: str, uid: str) -> list[Object]:
        """Return the first page of events about a pod. No kubelet posts more than one page."""
        path = _folder("/api/v1", "events", namespace)
        query = {"fieldSelector": f"involvedObject.uid={uid}"}
        async with aclosing(self._http.pages(path, query, PART, read=json.loads)) as pages:
            return (await anext(pages))[0]

    async def pod(self, namespace: str, name: str) -> Object | None:
        """Return the pod with this name, whoever owns it, or None."""
        path = _folder(*KINDS["Pod"], namespace)
        query = {"fieldSelector": f"metadata.name={name}"}
        return next(iter((await self._http.call("GET", path, query, read=partial_objects.page))["items"]), None)

    async def owned(self, kind: str, key: Key) -> Object | None:
        """Return the Service, Secret or NetworkPolicy with this name, whoever owns it, or None."""
        return await self._get(f"{_folder(*OWNED[kind], key.namespace)}/{key.name}")

    async def create_owned(self, item: Object, dry_run: bool = False) -> Object | None:
        """Create an owned object, or dry-run its creation. Return None if the name already exists.

        Raises ObjectRefused or Conflict.
        """
        return await self._create(*OWNED[item["kind"]], item, {"dryRun": "All"} if dry_run else {})

    async def replace_owned(self, item: Object) -> Object:
        """Replace an owned object. Raises ObjectRefused, or Conflict if it has changed since it was read."""
        metadata = item["metadata"]
        path = f"{_folder(*OWNED[item['kind']], metadata['namespace'])}/{metadata['name']}"
        async with self._writes.turn(metadata["namespace"]):
            try:
                return await self._replace(path, item, {"fieldManager": labels.MANAGER})
            except CallFailed as error:
                raise ObjectRefused.retryable(error, f"change the {item['kind']} {metadata['name']}") from error

    async def create_pod(self, pod: Object) -> Object | None:
        """Create a pod and return it as stored, or None if the name already exists. Raises ObjectRefused or Conflict.

        A template field that the API server does not know is rejected, instead of being dropped as it is by default.
        """
        return await self._create("/api/v1", "pods", pod, {"fieldValidation": "Strict"}, partial_objects.one)

    async def default_pull_secrets(self, pod: Object) -> list[str]:
        """Return the pull secrets that a pod would get if it named none, by a dry run. Raises ObjectRefused."""
        bare = {**pod, "spec": {**pod["spec"], "imagePullSecrets": []}}
        admitted = await self._create("/api/v1", "pods", bare, {"dryRun": "All"})
        return [secret["name"] for secret in admitted["spec"].get("imagePullSecrets", ())] if admitted else []

    async def patch_pod(self, namespace: str, name: str, version: str, metadata: Object) -> Object:
        """Change a pod's labels and annotations, and return it. Raises Conflict unless it still has this version."""
        path = f"/api/v1/namespaces/{namespace}/pods/{name}"
        body = {"metadata": {**metadata, "resourceVersion": version}}
        async with self._writes.turn(namespace):
            return await self._replace(path, body, {"fieldManager": labels.MANAGER}, "PATCH", partial_objects.one)

    async def delete_pod(self, namespace: str, name: str, uid: str, grace: int | None = None) -> Object | None:
        """Delete the pod with this UID. Return its current state, or None if it was already gone."""
        options = {"preconditions": {"uid": uid}} | ({} if grace is None else {"gracePeriodSeconds": grace})
        return await self._delete(namespace, f"/api/v1/namespaces/{namespace}/pods/{name}", options)

    async def delete_training(self, key: Key, uid: str) -> None:
        """Delete a training if it still exists. The garbage collector deletes its objects."""
        options = {"preconditions": {"uid": uid}, "propagationPolicy": "Background"}
        await self._delete(key.namespace, _path(key), options)

    async def extension(self, api_version: str, plural: str, namespace: str | None, name: str) -> Object | None:
        """Return an object of an optional API, such as Kueue's, or None if it or the API does not exist."""
        return await self._get(_extension_path(api_version, plural, namespace, name))

    async def priority_classes(self) -> list[Object]:
        """Return the cluster's PriorityClasses."""
        listing = await self._get("/apis/scheduling.k8s.io/v1/priorityclasses")
        return list(listing["items"]) if listing else []

    async def create_extension(self, plural: str, item: Object) -> None:
        """Create an object of an optional API, unless it exists. Without that API, the call fails with NOT_FOUND."""
        namespace = item["metadata"]["namespace"]
        path = _folder(f"/apis/{item['apiVersion']}", plural, namespace)
        async with self._writes.turn(namespace):
            try:
                await self._http.call("POST", path, {"fieldManager": labels.MANAGER}, item)
            except CallFailed as error:
                if error.reason != "AlreadyExists":
                    raise

    async def write_extension_status(self, plural: str, item: Object) -> None:
        """Replace the status of an object of an optional API. Raises Conflict if it has changed since it was read."""
        path = _extension_path(item["apiVersion"], plural, item["metadata"]["namespace"], item["metadata"]["name"])
        await self._replace(f"{path}/status", item, {"fieldManager": labels.MANAGER})

    async def delete_extension(self, api_version: str, plural: str, namespace: str, name: str) -> None:
        """Delete an object of an optional API, if it exists."""
        await self._delete(namespace, _extension_path(api_version, plural, namespace, name), {})

    async def write_status(self, training: Mapping[str, Any], status: Object) -> Object:
        """Replace the status and return the whole training. Raises Conflict if it has changed since it was read."""
        return await self._replace(f"{_path(Key.of(training))}/status", {**training, "status": status})

    async def post_event(self, training: Mapping[str, Any], kind: str, reason: str, message: str, now: float) -> None:
        """Post an event about a training. `kind` is Normal or Warning."""
        metadata = training["metadata"]
        about = {k: metadata[k] for k in ("name", "namespace", "uid", "resourceVersion")}
        body = {
            "metadata": {"generateName": f"{metadata['name']}.", "namespace": metadata["namespace"]},
            "involvedObject": {"apiVersion": training["apiVersion"], "kind": training["kind"], **about},
            "type": kind,
            "reason": reason,
            "message": message[:1024],
            "count": 1,
            "firstTimestamp": text(now),
            "lastTimestamp": text(now),
            "source": {"component": labels.MANAGER},
            "reportingComponent": labels.MANAGER,
            "reportingInstance": "operator",
        }
        await self._http.call("POST", f"/api/v1/namespaces/{metadata['namespace']}/events", body=body)

    async def _create(
        self, group: str, plural: str, body: Object, query: Mapping[str, str], read: Read = json.loads
    ) -> Object | None:
        namespace = body["metadata"]["namespace"]
        path = f"{group}/namespaces/{namespace}/{plural}"
        async with self._writes.turn(namespace):
            try:
                return await self._http.call("POST", path, {"fieldManager": labels.MANAGER, **query}, body, read)
            except CallFailed as error:
                if error.reason == "AlreadyExists":
                    return None
                if error.reason == "Conflict" and not error.denied:  # Concurrent updates of a resource quota.
                    raise Conflict from error
                raise ObjectRefused.from_error(error, body["kind"]) from error

    async def _replace(
        self, path: str, body: Object, query: Mapping[str, str] = NO_QUERY, method: str = "PUT", read: Read = json.loads
    ) -> Object:
        try:
            return await self._http.call(method, path, query, body, read)
        except CallFailed as error:
            if error.code in (CONFLICT, NOT_FOUND):
                raise Conflict from error
            raise

    async def _get(self, path: str) -> Object | None:
        try:
            return await self._http.call("GET", path)
        except CallFailed as error:
            if error.code == NOT_FOUND:
                return None
            raise

    async def _delete(self, namespace: str, path: str, options: Object) -> Object | None:
        async with self._writes.turn(namespace):
            try:
                return await self._http.call("DELETE", path, body=options, read=partial_objects.one)
            except CallFailed as error:
                if error.code in (NOT_FOUND, CONFLICT):
                    return None
                raise


def _folder(group: str, plural: str, namespace: str | None) -> str:
    return f"{group}/namespaces/{namespace}/{plural}" if namespace else f"{group}/{plural}"


def _extension_path(api_version: str, plural: str, namespace: str | None, name: str) -> str:
    return f"{_folder(f'/apis/{api_version}', plural, namespace)}/{quote(name, safe='')}"  # Users choose some names.


def _path(key: Key) -> str:
    return f"{RESOURCE}/namespaces/{key.namespace}/{labels.PLURAL}/{key.name}"


async def _listed(
    pages: AsyncIterator[tuple[list[Object], int]], training_of: Callable[[Object], str]
) -> tuple[dict[str, Listed], int]:
    """Return the objects of a list of metadata by their UIDs, and the list's resource version."""
    found = dict[str, Listed]()
    newest = 0
    async for items, version in pages:
        newest = version
        for metadata in items:  # Work page by page, to avoid blocking the event loop.
            key = Key(metadata["namespace"], training_of(metadata))
            found[metadata["uid"]] = Listed(key, int(metadata["resourceVersion"]))
    return found, newest
