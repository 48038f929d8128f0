"""The calls to the API server: every one that the operator makes, beside kopf's watch of trainings, is here."""

import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from kubernetes.aio import client

from paceline_operator.decisions.persisted_state import text
from paceline_operator.kubernetes_api import partial_objects
from paceline_operator.kubernetes_api.api_errors import CONFLICT, NOT_FOUND, CallFailed, Conflict, ObjectRefused
from paceline_operator.kubernetes_api.http_client import JSON, NO_QUERY, HttpClient
from paceline_operator.kubernetes_api.namespace_limit import NamespaceLimit
from paceline_operator.kubernetes_api.partial_objects import Read
from paceline_operator.objects import labels
from paceline_operator.observability.metrics import Metrics

Object = dict[str, Any]
OWNED = {  # by a training, beside its pods
    "Service": ("/api/v1", "services"),
    "Secret": ("/api/v1", "secrets"),
    "NetworkPolicy": ("/apis/networking.k8s.io/v1", "networkpolicies"),
}
LISTED = ("Service", "NetworkPolicy")  # and watched; not Secrets: who may list them may read them all
KINDS = {"Pod": ("/api/v1", "pods"), **OWNED}
RESOURCE = f"/apis/{labels.GROUP}/{labels.VERSION}"
METADATA = f"{JSON};as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"
OF_TRAININGS = {"labelSelector": labels.TRAINING}
PART, PART_OF_METADATA = 100, 250  # objects of a long list that are read at once: more would hold up all else
IN_FLIGHT, OF_ONE_NAMESPACE = 50, 40  # writes at once


@dataclass(frozen=True)
class Key:
    """Namespace and name of a training."""

    namespace: str
    name: str

    @classmethod
    def of(cls, training: Mapping[str, Any]) -> "Key":
        """From the resource."""
        return cls(training["metadata"]["namespace"], training["metadata"]["name"])


@dataclass(frozen=True)
class Listed:
    """What a list of all trainings, or of all pods, tells of one."""

    key: Key  # of the training that it is, or belongs to
    version: int


class Cluster:
    """Plain objects in and out, of pods and lists partial ones. Raises CallFailed where nothing else is said."""

    def __init__(self, api: client.ApiClient, metrics: Metrics, may_write: Callable[[], bool] = lambda: True) -> None:
        self._http = HttpClient(api, metrics, may_write)
        self._writes = NamespaceLimit(IN_FLIGHT, OF_ONE_NAMESPACE)

    async def serves_trainings(self) -> bool:
        """Whether the API server tells of the CustomResourceDefinition, where clients look for what there is."""
        version = f"{labels.GROUP}/{labels.VERSION}"
        groups = (await self._http.call("GET", "/apis"))["groups"]
        if version not in (it["groupVersion"] for group in groups for it in group["versions"]):
            return False
        return any(it["name"] == labels.PLURAL for it in (await self._http.call("GET", RESOURCE))["resources"])

    async def versions(self, namespace: str | None) -> tuple[dict[str, Listed], dict[str, Listed], int, int]:
        """By uid, all trainings and all their pods, or those of a namespace; and the versions of both lists."""
        trainings, pods, of_trainings, of_pods = dict[str, Listed](), dict[str, Listed](), 0, 0
        async for items, version in self._metadata(RESOURCE, labels.PLURAL, namespace):
            of_trainings = version
            for it in items:  # part by part: all at once would hold up everything else
                trainings[it["uid"]] = Listed(Key(it["namespace"], it["name"]), int(it["resourceVersion"]))
        async for items, version in self._metadata("/api/v1", "pods", namespace, OF_TRAININGS):
            of_pods = version
            for it in items:
                pods[it["uid"]] = Listed(Key(it["namespace"], labels.training_of(it)), int(it["resourceVersion"]))
        return trainings, pods, of_trainings, of_pods

    async def owned_versions(self, namespace: str | None) -> dict[tuple[str, Key], str]:
        """By kind and name, the versions of all Services and NetworkPolicies of trainings, or of one namespace's."""
        found = dict[tuple[str, Key], str]()
        for kind in LISTED:
            async for items, _ in self._metadata(*OWNED[kind], namespace, OF_TRAININGS):
                found |= {(kind, Key(it["namespace"], it["name"])): it["resourceVersion"] for it in items}
        return found

    async def _metadata(
        self, group: str, plural: str, namespace: str | None, query: Mapping[str, str] = NO_QUERY
    ) -> AsyncIterator[tuple[list[Object], int]]:
        """The metadata of all objects of a kind, some at a time, and with each part the version of the list."""
        folder = _folder(group, plural, namespace)
        async for items, version in self._http.pages(folder, query, PART_OF_METADATA, METADATA):
            yield [item["metadata"] for item in items], int(version)

    async def training(self, key: Key) -> Object | None:
        """One training; None when there is none."""
        return await self._get(_path(key))

    def in_parts(
        self, kind: str, namespace: str | None, selector: str = labels.TRAINING
    ) -> AsyncIterator[tuple[list[Object], str]]:
        """The trainings' objects of a kind, some at a time, all as they are now; with each part the list's version."""
        return self._http.pages(_folder(*KINDS[kind], namespace), {"labelSelector": selector}, PART)

    def changes(self, kind: str, namespace: str | None, version: str) -> AsyncIterator[Object]:
        """What happens to the trainings' objects of a kind after this version, until the API server has said enough."""
        return self._http.watch(_folder(*KINDS[kind], namespace), OF_TRAININGS, version)

    async def events(self, namespace: str, uid: str) -> list[Object]:
        """What was said about a pod; one part of it, where that is more than any kubelet says."""
        path, query = _folder("/api/v1", "events", namespace), {"fieldSelector": f"involvedObject.uid={uid}"}
        async with aclosing(self._http.pages(path, query, PART, read=json.loads)) as pages:
            return (await anext(pages))[0]

    async def pod(self, namespace: str, name: str) -> Object | None:
        """The pod of that name, whoever made it; None when there is none."""
        path, query = _folder(*KINDS["Pod"], namespace), {"fieldSelector": f"metadata.name={name}"}
        return next(iter((await self._http.call("GET", path, query, read=partial_objects.page))["items"]), None)

    async def owned(self, kind: str, key: Key) -> Object | None:
        """The Service, Secret or NetworkPolicy of this name, whoever made it; None when there is none."""
        group, plural = OWNED[kind]
        return await self._get(f"{group}/namespaces/{key.namespace}/{plural}/{key.name}")

    async def create_owned(self, item: Object, dry_run: bool = False) -> Object | None:
        """Create one, or find out whether that could be done; None when one of that name is there.

        Raises ObjectRefused, Conflict.
        """
        return await self._create(*OWNED[item["kind"]], item, {"dryRun": "All"} if dry_run else {})

    async def replace_owned(self, item: Object) -> Object:
        """Replace one as it was read. Raises ObjectRefused; Conflict when it has changed since."""
        (group, plural), metadata = OWNED[item["kind"]], item["metadata"]
        path = f"{group}/namespaces/{metadata['namespace']}/{plural}/{metadata['name']}"
        async with self._writes.turn(metadata["namespace"]):
            try:
                return await self._replace(path, item, {"fieldManager": labels.MANAGER})
            except CallFailed as error:
                raise ObjectRefused.for_now(error, f"change the {item['kind']} {metadata['name']}") from error

    async def create_pod(self, pod: Object) -> Object | None:
        """Create a pod, and give it as it is there; None when one of that name is. Raises ObjectRefused, Conflict.

        A field of its template that this API server does not know is refused, and not left out as it is by default.
        """
        return await self._create("/api/v1", "pods", pod, {"fieldValidation": "Strict"}, partial_objects.one)

    async def delete_pod(self, namespace: str, name: str, uid: str, at_once: bool = False) -> Object | None:
        """Delete this very pod, and give it as it is now; None when it was not there any more."""
        options = {"preconditions": {"uid": uid}} | ({"gracePeriodSeconds": 0} if at_once else {})
        return await self._delete(namespace, f"/api/v1/namespaces/{namespace}/pods/{name}", options)

    async def delete_training(self, key: Key, uid: str) -> None:
        """Delete a training, if it is still there; the garbage collector takes its objects."""
        options = {"preconditions": {"uid": uid}, "propagationPolicy": "Background"}
        await self._delete(key.namespace, _path(key), options)

    async def write_status(self, training: Mapping[str, Any], status: Object) -> Object:
        """Replace the status of the training as it was read, and give it whole. Raises Conflict when it has changed."""
        return await self._replace(f"{_path(Key.of(training))}/status", {**training, "status": status})

    async def post_event(self, training: Mapping[str, Any], kind: str, reason: str, message: str, now: float) -> None:
        """Post an event about a training; `kind` is Normal or Warning."""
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
                if error.reason == "Conflict" and not error.denied:  # over a quota that others use at the same time
                    raise Conflict from error
                raise ObjectRefused.from_error(error, body["kind"]) from error

    async def _replace(self, path: str, body: Object, query: Mapping[str, str] = NO_QUERY) -> Object:
        try:
            return await self._http.call("PUT", path, query, body)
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


def _path(key: Key) -> str:
    return f"{RESOURCE}/namespaces/{key.namespace}/{labels.PLURAL}/{key.name}"
