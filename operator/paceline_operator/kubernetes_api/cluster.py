"""The calls to the API server: every one that the operator makes, beside kopf's watch of trainings, is here.

They are made through the client's lowest layer. Its typed methods check bodies against models of their own, which
refuse what the API server takes: a limit written as a number, or a field of a newer Kubernetes in a pod template.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import aiohttp
from kubernetes.aio import client

from paceline_operator.decisions.persisted_state import text
from paceline_operator.kubernetes_api.api_errors import (
    BAD_REQUEST,
    BUSY,
    CONFLICT,
    NOT_FOUND,
    CallFailed,
    Conflict,
    ObjectRefused,
    failure,
)
from paceline_operator.kubernetes_api.namespace_limit import NamespaceLimit
from paceline_operator.objects import labels
from paceline_operator.observability.metrics import Metrics

Object = dict[str, Any]
JSON = "application/json"
OWNED = {  # by a training, beside its pods
    "Service": ("/api/v1", "services"),
    "Secret": ("/api/v1", "secrets"),
    "NetworkPolicy": ("/apis/networking.k8s.io/v1", "networkpolicies"),
}
LISTED = ("Service", "NetworkPolicy")  # and watched; not Secrets: who may list them may read them all
KINDS = {"Pod": ("/api/v1", "pods"), **OWNED}
RESOURCE = f"/apis/{labels.GROUP}/{labels.VERSION}"
METADATA = f"{JSON};as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"
PART = 100  # objects of a long list that are read at once: a pod takes some 10 kB, and more would hold up all else
PART_OF_METADATA = 250  # and so many where only their metadata is asked for
WATCH_SECONDS, CONNECT_SECONDS = 300, 10  # after the former a watch is begun anew
SILENT_SECONDS = 70.0  # in which a bookmark comes through a watch that lives: kube-apiserver sends one each minute
IN_FLIGHT, OF_ONE_NAMESPACE = 50, 40  # writes at once
CALL_SECONDS = 30.0
TRIES, LONGEST_PAUSE_SECONDS = 4, 10.0  # of a call that the API server has no time for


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
    """Plain objects in and out. Raises CallFailed where nothing else is said."""

    def __init__(self, api: client.ApiClient, metrics: Metrics, may_write: Callable[[], bool] = lambda: True) -> None:
        self._api, self._metrics, self._may_write = api, metrics, may_write
        self._writes = NamespaceLimit(IN_FLIGHT, OF_ONE_NAMESPACE)

    async def serves_trainings(self) -> bool:
        """Whether the API server tells of the CustomResourceDefinition, where clients look for what there is."""
        version = f"{labels.GROUP}/{labels.VERSION}"
        groups = (await self._call("GET", "/apis"))["groups"]
        if version not in (it["groupVersion"] for group in groups for it in group["versions"]):
            return False
        return any(it["name"] == labels.PLURAL for it in (await self._call("GET", RESOURCE))["resources"])

    async def versions(self, namespace: str | None) -> tuple[dict[str, Listed], dict[str, Listed], int, int]:
        """By uid, all trainings and all their pods, or those of a namespace; and the versions of both lists."""
        trainings, pods, of_trainings, of_pods = dict[str, Listed](), dict[str, Listed](), 0, 0
        async for items, version in self._metadata(RESOURCE, labels.PLURAL, namespace):
            of_trainings = version
            for it in items:  # part by part: all at once would hold up everything else
                trainings[it["uid"]] = Listed(Key(it["namespace"], it["name"]), int(it["resourceVersion"]))
        async for items, version in self._metadata("/api/v1", "pods", namespace, {"labelSelector": labels.TRAINING}):
            of_pods = version
            for it in items:
                pods[it["uid"]] = Listed(Key(it["namespace"], labels.training_of(it)), int(it["resourceVersion"]))
        return trainings, pods, of_trainings, of_pods

    async def owned_versions(self, namespace: str | None) -> dict[tuple[str, Key], str]:
        """By kind and name, the versions of all Services and NetworkPolicies of trainings, or of one namespace's."""
        query, found = {"labelSelector": labels.TRAINING}, dict[tuple[str, Key], str]()
        for kind in LISTED:
            async for items, _ in self._metadata(*OWNED[kind], namespace, query):
                found |= {(kind, Key(it["namespace"], it["name"])): it["resourceVersion"] for it in items}
        return found

    async def _metadata(
        self, group: str, plural: str, namespace: str | None, query: Mapping[str, str] = MappingProxyType({})
    ) -> AsyncIterator[tuple[list[Object], int]]:
        """The metadata of all objects of a kind, some at a time, and with each part the version of the list."""
        more = {"limit": str(PART_OF_METADATA)}
        while True:
            part = await self._call("GET", _folder(group, plural, namespace), {**query, **more}, accept=METADATA)
            yield [item["metadata"] for item in part["items"] or ()], int(part["metadata"]["resourceVersion"])
            if not part["metadata"].get("continue"):
                return
            more["continue"] = part["metadata"]["continue"]

    async def training(self, key: Key) -> Object | None:
        """One training; None when there is none."""
        return await self._get(_path(key))

    async def in_parts(
        self, kind: str, namespace: str | None, selector: str = labels.TRAINING
    ) -> AsyncIterator[tuple[list[Object], str]]:
        """The trainings' objects of a kind, some at a time, all as they are now; with each part the list's version."""
        query = {"labelSelector": selector, "limit": str(PART)}
        while True:
            part = await self._call("GET", _folder(*KINDS[kind], namespace), query)
            yield part["items"] or [], part["metadata"]["resourceVersion"]
            if not part["metadata"].get("continue"):
                return
            query["continue"] = part["metadata"]["continue"]

    async def changes(self, kind: str, namespace: str | None, version: str) -> AsyncIterator[Object]:
        """What happens to the trainings' objects of a kind after this version, until the API server has said enough."""
        query = {
            "labelSelector": labels.TRAINING, "watch": "true", "resourceVersion": version,
            "allowWatchBookmarks": "true", "timeoutSeconds": str(WATCH_SECONDS),
        }  # fmt: skip
        limit = aiohttp.ClientTimeout(
            total=WATCH_SECONDS + CALL_SECONDS, sock_connect=CONNECT_SECONDS, sock_read=SILENT_SECONDS
        )
        url, headers = await self._request("GET", _folder(*KINDS[kind], namespace), query)
        response: Any = (await self._api.call_api("GET", url, headers, _request_timeout=limit)).response
        async with response:
            if response.status >= BAD_REQUEST:
                raise failure(response.status, await response.read())
            async for line in _lines(response.content):
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise failure(event["object"].get("code", 0), json.dumps(event["object"]).encode())
                yield event

    async def events(self, namespace: str, uid: str) -> list[Object]:
        """What was said about a pod."""
        query = {"fieldSelector": f"involvedObject.uid={uid}"}
        return list((await self._call("GET", f"/api/v1/namespaces/{namespace}/events", query))["items"])

    async def pod(self, namespace: str, name: str) -> Object | None:
        """The pod of that name, whoever made it; None when there is none."""
        query = {"fieldSelector": f"metadata.name={name}"}
        found = await self._call("GET", f"/api/v1/namespaces/{namespace}/pods", query)
        return next(iter(found["items"]), None)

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
        return await self._create("/api/v1", "pods", pod, {"fieldValidation": "Strict"})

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
        await self._call("POST", f"/api/v1/namespaces/{metadata['namespace']}/events", body=body)

    async def _create(
        self, group: str, plural: str, body: Object, query: Mapping[str, str] = MappingProxyType({})
    ) -> Object | None:
        namespace = body["metadata"]["namespace"]
        path = f"{group}/namespaces/{namespace}/{plural}"
        async with self._writes.turn(namespace):
            try:
                return await self._call("POST", path, {"fieldManager": labels.MANAGER, **query}, body)
            except CallFailed as error:
                if error.reason == "AlreadyExists":
                    return None
                if error.reason == "Conflict" and not error.denied:  # over a quota that others use at the same time
                    raise Conflict from error
                raise ObjectRefused.from_error(error, body["kind"]) from error

    async def _replace(self, path: str, body: Object, query: Mapping[str, str] = MappingProxyType({})) -> Object:
        try:
            return await self._call("PUT", path, query, body)
        except CallFailed as error:
            if error.code in (CONFLICT, NOT_FOUND):
                raise Conflict from error
            raise

    async def _get(self, path: str) -> Object | None:
        try:
            return await self._call("GET", path)
        except CallFailed as error:
            if error.code == NOT_FOUND:
                return None
            raise

    async def _delete(self, namespace: str, path: str, options: Object) -> Object | None:
        async with self._writes.turn(namespace):
            try:
                return await self._call("DELETE", path, body=options)
            except CallFailed as error:
                if error.code in (NOT_FOUND, CONFLICT):
                    return None
                raise

    async def _request(
        self, method: str, path: str, query: Mapping[str, str], accept: str = JSON
    ) -> tuple[str, dict[str, str]]:
        """The URL of a call, and its headers with who asks. Without a body: the client would copy it."""
        _, url, headers, _, _ = await self._api.param_serialize(
            method, path, query_params=list(query.items()), header_params={"Accept": accept},
            auth_settings=["BearerToken"],
        )  # fmt: skip
        return url, headers

    async def _call(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        body: Object | None = None,
        accept: str = JSON,
    ) -> Object:
        url, headers = await self._request(method, path, query or {}, accept)
        for left in reversed(range(TRIES)):
            if method != "GET" and not self._may_write():
                raise CallFailed(0, "this operator does not hold the lease any more, and writes nothing")
            try:
                response: Any = await self._api.call_api(method, url, headers, body, None, CALL_SECONDS)
                answer = await response.read()
            except (aiohttp.ClientError, OSError):  # also when it takes too long
                self._metrics.api_error("none")
                raise
            if response.status < BAD_REQUEST:
                break
            self._metrics.api_error(str(response.status))
            pause = _pause(response)
            if pause is None or not left:
                raise failure(response.status, answer)
            await asyncio.sleep(pause)
        try:
            return dict(json.loads(answer))
        except (ValueError, TypeError) as error:
            raise CallFailed(response.status, f"the answer is not an object: {error}") from error


async def _lines(content: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """However long: aiohttp gives up on one of 4 MiB, which a single pod can fill."""
    begun = bytearray()
    async for part in content.iter_any():
        *ends, rest = part.split(b"\n")
        for end in ends:
            yield bytes(begun + end)
            begun.clear()
        begun += rest


def _folder(group: str, plural: str, namespace: str | None) -> str:
    return f"{group}/namespaces/{namespace}/{plural}" if namespace else f"{group}/{plural}"


def _path(key: Key) -> str:
    return f"{RESOURCE}/namespaces/{key.namespace}/{labels.PLURAL}/{key.name}"


def _pause(response: Any) -> float | None:
    """Seconds for which an API server that has no time wants to be left alone (Retry-After); None: it did not say."""
    said = response.headers.get("Retry-After", "")
    return min(float(said), LONGEST_PAUSE_SECONDS) if response.status in BUSY and said.isdecimal() else None
