"""A small fake Kubernetes API server, over real HTTP, with the endpoints that the operator uses."""

import asyncio
import itertools
import json
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web
from kubernetes.aio import client

from paceline_core.reporting.timestamps import exact, text
from paceline_core.spec import METRICS_PORT
from paceline_credentials import Authority
from paceline_operator.inputs import pod_view
from paceline_operator.inputs.training_answer import TrainingProgress
from paceline_operator.kubernetes_api import status_poller
from paceline_operator.kubernetes_api.cluster import Cluster, Key
from paceline_operator.kubernetes_api.pod_links import PodLinks
from paceline_operator.kubernetes_api.status_poller import StatusPoller
from paceline_operator.objects import labels
from paceline_operator.observability.metrics import Metrics
from paceline_operator.observability.training_series import TrainingSeries
from paceline_operator.reconcile import Reconciler
from paceline_operator.settings import OperatorConfig
from paceline_operator.watches.training_cache import TrainingCache
from paceline_operator.watches.watch_health import OperatorHealth
from tests.operator.builders import a_spec

KEY = Key("team", "digits")
TIME = text(time.time() - 100)  # when the kubelet did what it did, for all tests
# A client without a CA loads all of the system's, even for plain HTTP, which costs more CPU time than most tests.
UNUSED_CA = Authority("unused").pem.decode()
Object = dict[str, Any]


class Api:
    """The fake API server's objects, recorded requests and injected faults."""

    def __init__(self) -> None:
        self.trainings: dict[Key, Object] = {}
        self.pods: dict[str, Object] = {}
        self.others: dict[str, dict[str, Object]] = {}  # by plural and name: services, secrets ...
        self.events: list[tuple[str, str, str]] = []  # type, reason, message
        self.pod_events: list[Object] = []  # events about pods, of the scheduler and kubelets
        self.calls: list[tuple[str, str]] = []  # method and plural
        # code, reason and message, by the plural of what is made or changed
        self.refusals: dict[str, tuple[int, str, str]] = {}
        self.stuck = ""  # the namespace in which a webhook does not answer for pods
        self.waiting = set[str]()  # The bodies of the requests that have hung.
        self.kept = set[str]()  # pods that a webhook lets nobody delete
        self.may_patch = True  # pods
        self.silent = False  # about what was said of pods
        self.writes = 0  # of a status
        self.requests = 0  # of any kind
        self.busy = 0  # so many calls are answered with 429, and with when to come again
        self.broken = False
        self.drops = False  # connections, without an answer
        self.hangs = False
        self.garbled = False  # as by a proxy
        self.answer: Any = None  # of server 0, at /status
        self.asked = 0  # how often
        self.kept_open = 0  # connections over which /status was asked
        self._numbers = itertools.count(1)

    def create(self, key: Key = KEY, **more: Any) -> Object:
        """Create a training, replacing any with the same name."""
        number = str(next(self._numbers))
        metadata = {"name": key.name, "namespace": key.namespace, "uid": f"uid-{number}", "generation": 1}
        training = {"apiVersion": "paceline.dev/v1alpha1", "kind": labels.KIND, "spec": a_spec(**more)}
        self.trainings[key] = {**training, "metadata": {**metadata, "resourceVersion": number}}
        return self.trainings[key]

    def change(self, path: str, value: Any, key: Key = KEY) -> None:
        """Edit a field of the spec, as a user would."""
        *folders, last = path.split(".")
        node = self.trainings[key]["spec"]
        for name in folders:
            node = node.setdefault(name, {})
        node[last] = value
        self.trainings[key]["metadata"]["generation"] += 1
        self.touch(self.trainings[key])

    def status(self, key: Key = KEY) -> Object:
        return dict(self.trainings[key].get("status", {}))

    def age(self, seconds: float, key: Key = KEY) -> None:
        """Move the status timestamps this many seconds into the past."""
        status = self.trainings[key]["status"]
        names = ("startTime", "attemptTime", "until")
        for entry in (status, *status["delays"]):
            entry |= {name: text((pod_view.seconds(entry[name]) or 0.0) - seconds) for name in names if name in entry}
        ledger = status["goodput"]
        ledger["accountedTime"] = exact((pod_view.seconds(ledger["accountedTime"]) or 0.0) - seconds)

    def start(self, *names: str) -> None:
        """Start the named pods, or all pods, as the kubelet would."""
        for name in names or tuple(self.pods):
            self._pod(name, "Running", {"running": {"startedAt": TIME}})

    def make(self, *names: str) -> None:
        """Put pods into the ContainerCreating state."""
        for name in names:
            self._pod(name, "Pending", {"waiting": {"reason": "ContainerCreating"}})

    def end(self, *names: str, code: int = 0, message: str = "") -> None:
        """Terminate the main containers of pods."""
        for name in names:
            state = {"exitCode": code, "message": message, "finishedAt": TIME}
            self._pod(name, "Failed" if code else "Succeeded", {"terminated": state})

    def collect(self) -> None:
        """Garbage-collect the objects of deleted trainings."""
        uids = {t["metadata"]["uid"] for t in self.trainings.values()}
        for kind in (self.pods, *self.others.values()):
            for name, item in list(kind.items()):
                if all(r["uid"] not in uids for r in item["metadata"].get("ownerReferences", [{"uid": None}])):
                    del kind[name]

    def _pod(self, name: str, phase: str, state: Object) -> None:
        pod = self.pods[name]
        main = next(c["name"] for c in pod["spec"]["containers"] if c["name"] in ("trainer", "server"))
        pod["status"] = {
            "phase": phase,
            "podIP": "127.0.0.1",
            "conditions": [{"type": "Ready", "status": str(phase == "Running")}],
            "containerStatuses": [{"name": main, "state": state}],
        }
        self.touch(pod)

    def reserve_numbers(self, highest: int) -> None:
        """Keep the UIDs of new objects above `highest`, because a real API server never reuses one."""
        self._numbers = itertools.count(max(next(self._numbers), highest + 1))

    def touch(self, item: Object) -> None:
        item["metadata"]["resourceVersion"] = str(next(self._numbers))

    async def handle(self, request: web.Request) -> web.Response:
        """Answer any request."""
        if request.path == "/status":
            self.asked += 1
            self.kept_open += request.keep_alive
            return web.json_response(self.answer) if self.answer is not None else web.Response(status=503)
        self.requests += 1
        body = json.loads(await request.read() or b"null")
        while self.hangs or (request.method == "POST" and request.path.endswith(f"/namespaces/{self.stuck}/pods")):
            self.waiting.add(await request.text())
            await asyncio.sleep(0.01)
        if self.drops:
            assert request.transport is not None
            request.transport.abort()
            return web.Response()
        if self.busy > 0:
            self.busy -= 1
            answer = failure(429, "TooManyRequests", "the server has received too many requests")
            answer.headers["Retry-After"] = "0"
            return answer
        if self.broken:
            return failure(500, "InternalError", "it is broken")
        if self.garbled:
            return web.Response(text="<html>")
        if request.path.endswith(f"/{labels.VERSION}/{labels.PLURAL}"):
            return self._list(self.trainings.values(), partial=True)
        if request.path == "/api/v1/pods":
            pods = [pod for pod in self.pods.values() if labels.TRAINING in pod["metadata"].get("labels", {})]
            return self._list(pods, partial=True)
        if (kind := request.path.rpartition("/")[2]) in ("services", "networkpolicies") and request.method == "GET":
            return self._list(self.others.get(kind, {}).values(), partial=True)
        namespace, kind, *more = request.path.split("/namespaces/")[-1].split("/")
        self.calls.append((request.method, kind))
        if request.method in ("POST", "PUT") and kind in self.refusals:
            return failure(*self.refusals[kind])
        if kind == labels.PLURAL:
            return self._training(request.method, Key(namespace, (more or [body["metadata"]["name"]])[0]), body)
        if kind == "pods":
            return self._pods(request, (more or [""])[0], body)
        if kind == "events":
            return self._events(request, body)
        return self._other(request.method, self.others.setdefault(kind, {}), more, body, "dryRun" in request.query)

    def _list(self, items: Iterable[Object], partial: bool = False) -> web.Response:
        """Return a list response. An empty metadata-only list has null items."""
        listed = list(items) or (None if partial else [])
        return web.json_response({"metadata": {"resourceVersion": str(next(self._numbers))}, "items": listed})

    def _training(self, method: str, key: Key, body: Any) -> web.Response:
        training = self.trainings.get(key)
        if method == "POST" and training is None:
            training = self.trainings[key] = body
        if training is None:
            return failure(404, "NotFound", "there is none")
        if method == "POST" and training is not body:
            return failure(409, "AlreadyExists", "it is there")
        if method == "PUT":
            if body["metadata"]["resourceVersion"] != training["metadata"]["resourceVersion"]:
                return failure(409, "Conflict", "it has changed")
            self.writes += 1
            training["status"] = body["status"]
            self.touch(training)
        if method == "DELETE":
            del self.trainings[key]
        return web.json_response(training)

    def _pods(self, request: web.Request, name: str, body: Any) -> web.Response:
        if request.method == "GET":
            key, _, wanted = request.query.get("fieldSelector", request.query.get("labelSelector", "")).partition("=")
            pods = [
                p
                for _, p in sorted(self.pods.items())
                if (p["metadata"] | p["metadata"].get("labels", {})).get(key.removeprefix("metadata.")) == wanted
            ]
            return self._list(pods)
        if request.method == "DELETE" and name in self.kept:
            return failure(403, "Forbidden", f'admission webhook "backup" denied the request: {name} is kept')
        if request.method == "DELETE":
            return web.json_response(self.pods.pop(name, {}))
        if request.method == "PATCH":
            return self._patch(name, body["metadata"])
        name = body["metadata"]["name"]
        if name in self.pods:
            return failure(409, "AlreadyExists", "it is there")
        body["metadata"] |= {"uid": f"pod-{next(self._numbers)}", "creationTimestamp": TIME}
        self.pods[name] = body
        self.touch(body)
        return web.json_response(body, status=201)

    def _patch(self, name: str, change: Object) -> web.Response:
        if not self.may_patch:
            return failure(403, "Forbidden", 'cannot patch resource "pods"')
        metadata = self.pods[name]["metadata"]
        if change["resourceVersion"] != metadata["resourceVersion"]:
            return failure(409, "Conflict", "it has changed")
        for part in ("labels", "annotations"):
            metadata[part] = {k: v for k, v in (metadata[part] | change.get(part, {})).items() if v is not None}
        self.touch(self.pods[name])
        return web.json_response(self.pods[name])

    def _events(self, request: web.Request, body: Any) -> web.Response:
        if request.method == "POST":
            self.events.append((body["type"], body["reason"], body["message"]))
            return web.json_response(body, status=201)
        if self.silent:
            return failure(500, "InternalError", "the etcd of events is gone")
        uid = request.query["fieldSelector"].partition("=")[2]
        return self._list(e for e in self.pod_events if e["involvedObject"]["uid"] == uid)

    def _other(
        self, method: str, there: dict[str, Object], path: list[str], body: Any, dry_run: bool = False
    ) -> web.Response:
        name = path[0] if path else body["metadata"]["name"]
        if method == "POST" and name in there:
            return failure(409, "AlreadyExists", f"{name} is there")
        if method != "POST" and name not in there:
            return failure(404, "NotFound", f"there is no {name}")
        if method == "DELETE":
            return web.json_response(there.pop(name))
        if method in ("POST", "PUT") and not dry_run:
            there[name] = body
            self.touch(body)
        return web.json_response(body if dry_run else there[name])


def failure(code: int, reason: str, message: str) -> web.Response:
    """Return a Kubernetes Status error response."""
    return web.json_response({"kind": "Status", "code": code, "reason": reason, "message": message}, status=code)


class Operator:
    """One operator process. A new instance starts with empty caches."""

    def __init__(self, api: client.ApiClient, settings: OperatorConfig | None = None) -> None:
        self.metrics, self.series = Metrics(), TrainingSeries()
        self.metrics.registry.register(self.series)
        self.health, self.poller = OperatorHealth(self.metrics), StatusPoller(0.02, lambda _: None)
        self.cluster = Cluster(api, self.metrics)
        self.cache = TrainingCache(wall_clock=lambda: pod_view.seconds(TIME) or 0.0)  # what is done is seen at once
        given = settings or OperatorConfig()
        self.links = PodLinks(lambda _: None)  # It connects only while a test runs it.
        self.reconciler = Reconciler(
            self.cluster, self.cache, self.poller, self.links, given, self.metrics, self.series
        )
        self.seconds = 0.0  # by which edits are repaired
        self.reconciler._writer._edits._clock = lambda: self.seconds

    @property
    def progress(self) -> TrainingProgress | None:
        return self.poller._known.get(KEY)

    async def reconcile(self, times: int = 4, key: Key = KEY) -> None:
        """Reconcile several times, bypassing the cache because there is no watch."""
        for _ in range(times):
            self.cache.read_again(key)
            await self.metrics.measured("training", self.reconciler.reconcile)(key)

    async def ask(self, enough: Callable[[], bool]) -> None:
        """Poll server 0 until `enough()` is true."""
        asking = asyncio.create_task(self.poller.run())
        try:
            async with asyncio.timeout(20):
                while not enough():
                    assert not asking.done(), "the asking has ended"
                    await asyncio.sleep(0.01)
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    async def poll_until_step(self, step: int) -> None:
        """Poll server 0 until it reports this step, then reconcile."""
        await self.ask(lambda: self.progress is not None and self.progress.step == step)
        await self.reconcile(1)


@asynccontextmanager
async def serving(api: Api) -> AsyncIterator[client.ApiClient]:
    """Serve the fake API server and every training's server 0 on one port."""
    async with serving_at(api.handle) as api_client:
        yield api_client


@asynccontextmanager
async def serving_at(handle: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> AsyncIterator[client.ApiClient]:
    """Serve `handle` on one port and yield a client for it."""
    app = web.Application(client_max_size=1 << 26)
    app.router.add_route("*", "/{path:.*}", handle)
    runner = web.AppRunner(app, shutdown_timeout=1.0)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    port = runner.addresses[0][1]
    if socket.has_dualstack_ipv6():
        await web.TCPSite(runner, "::1", port).start()
    own = status_poller.url
    status_poller.url = lambda ip, wanted: own(ip, wanted - METRICS_PORT + port)
    configuration = client.Configuration(host=f"http://127.0.0.1:{port}")
    configuration.ca_cert_data = UNUSED_CA
    try:
        async with client.ApiClient(configuration) as api_client:
            yield api_client
    finally:
        status_poller.url = own
        await runner.cleanup()


def run(test: Callable[[Api, client.ApiClient], Awaitable[None]]) -> None:
    """Run a test with an API server of its own."""

    async def main() -> None:
        api = Api()
        async with serving(api) as api_client:
            await test(api, api_client)

    asyncio.run(main())


def answer(step: int, **more: Any) -> dict[str, Any]:
    worker = {"state": "training", "step": step, "total_steps": 40, "loss": 0.5, "reported": {}}
    spent = {"productive": step / 100, "lost": {"straggler": step / 300, "startup": 2.0}}
    workers = [{**worker, "worker": i} for i in range(2)]
    return {"workers": workers, "version": step, "verdict": None, "missing": [], "goodput": spent} | more


def words(step: int = 40) -> str:
    summary = {"step": step, "version": step, "loss": 0.1, "reported": {}, "verdict": None}
    return json.dumps({"summary": summary | {"goodput": answer(step)["goodput"]}})


async def running(api: Api, operator: Operator, step: int = 10, **more: Any) -> None:
    """Advance a training until its pods are 10 s old and its workers have reached `step`."""
    await operator.reconcile()
    api.age(10)
    api.start()
    await operator.reconcile()
    api.answer = answer(step, **more)
    await operator.poll_until_step(step)


async def finished(api: Api, operator: Operator) -> None:
    api.end("digits-worker-0", "digits-worker-1")
    api.end("digits-ps-0", message=words())
    await operator.reconcile()
