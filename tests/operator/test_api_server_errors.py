"""The operator survives an API server that is briefly unreachable, overloaded or returning garbage."""

import asyncio
import itertools
import json
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from kubernetes.aio import client

from paceline_operator import clock, handlers, workqueue
from paceline_operator.kubernetes_api import leader_election
from paceline_operator.kubernetes_api.api_errors import CallFailed
from paceline_operator.kubernetes_api.cluster import Cluster, Key
from paceline_operator.kubernetes_api.leader_election import Leadership
from paceline_operator.observability.metrics import Metrics
from paceline_operator.settings import OperatorConfig
from paceline_operator.watches.training_cache import TrainingCache
from paceline_operator.watches.watch_health import OperatorHealth
from paceline_operator.workqueue import WorkQueue
from tests.operator.api import KEY, Api, Operator, run


async def until(there: Callable[[], Any]) -> None:
    async with asyncio.timeout(20):
        while not there():
            await asyncio.sleep(0.01)


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """A short lease."""
    for name, seconds in (("LEASE_SECONDS", 30), ("RENEW_SECONDS", 15), ("PERIOD_SECONDS", 1), ("TRY_SECONDS", 1)):
        monkeypatch.setattr(leader_election, name, seconds)


class Candidate:
    """An operator that takes part in leader election."""

    def __init__(self, api_client: client.ApiClient, identity: str = "one") -> None:
        self.works, self.leadership = asyncio.Event(), Leadership()
        self.task = asyncio.create_task(
            leader_election.run_as_leader(api_client, OperatorConfig(identity=identity), self.leadership, self._work)
        )

    async def _work(self) -> None:
        self.works.set()
        await asyncio.Event().wait()

    async def end(self) -> None:
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task


def leases(api: Api, method: str) -> int:
    return api.calls.count((method, "leases"))


@pytest.mark.parametrize("how", ["drops", "broken", "hangs"])
def test_leader_survives_short_api_server_outage(quick: None, how: str) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        leading = Candidate(api_client)
        await leading.works.wait()
        before = api.requests
        setattr(api, how, True)
        await until(lambda: api.requests > before + 1)
        setattr(api, how, False)
        renewed = leases(api, "PUT")
        await until(lambda: leases(api, "PUT") > renewed)
        assert not leading.task.done()
        await leading.end()

    run(test)


def test_disconnected_leader_stops_before_lease_expires(quick: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_election, "RENEW_SECONDS", 2)

    async def test(api: Api, api_client: client.ApiClient) -> None:
        leading = Candidate(api_client)
        await leading.works.wait()
        api.drops = True
        begun = asyncio.get_running_loop().time()
        async with asyncio.timeout(20):
            await leading.task
        assert asyncio.get_running_loop().time() - begun < leader_election.LEASE_SECONDS

    run(test)


def test_leader_election_waits_for_api_server(quick: None) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.drops = True
        leading = Candidate(api_client)
        await until(lambda: api.requests > 0)
        assert not leading.works.is_set()
        api.drops = False
        async with asyncio.timeout(20):
            await leading.works.wait()
        await leading.end()

    run(test)


def test_throttled_requests_are_retried_without_warnings() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await operator.reconcile(2)
        api.busy = 3
        await operator.reconcile(2)
        assert len(api.pods) == 3
        assert {reason for _, reason, _ in api.events} == {"PodsStarting"}

    run(test)


def test_graceful_shutdown_releases_the_lease(quick: None) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        leading = Candidate(api_client)
        await leading.works.wait()
        waiting = Candidate(api_client, "another")
        before = leases(api, "GET")
        await until(lambda: leases(api, "GET") > before + 2)
        assert not waiting.works.is_set()
        await leading.end()
        begun = asyncio.get_running_loop().time()
        await waiting.works.wait()
        assert asyncio.get_running_loop().time() - begun < 15, "a lease that was not released lasts 30 s"
        await waiting.end()

    run(test)


def test_wall_clock_jump_does_not_expire_the_lease(quick: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_election, "PERIOD_SECONDS", 10)

    async def test(api: Api, api_client: client.ApiClient) -> None:
        leading = Candidate(api_client)
        await leading.works.wait()
        waiting, before, wall = Candidate(api_client, "another"), leases(api, "GET"), time.time
        await until(lambda: leases(api, "GET") > before + 2)
        monkeypatch.setattr(time, "time", lambda: wall() + 3600)
        await until(lambda: leases(api, "GET") > before + 4)
        assert not waiting.works.is_set()
        await waiting.end()
        await leading.end()

    run(test)


def test_leader_with_expired_lease_cannot_write(quick: None, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        leading = Candidate(api_client)
        await leading.works.wait()
        cluster = Cluster(api_client, Metrics(), leading.leadership.holds)
        training = api.create()
        training = await cluster.write_status(training, {"step": 1})
        late = clock.elapsed() + leader_election.LEASE_SECONDS
        monkeypatch.setattr(clock, "elapsed", lambda: late)
        with pytest.raises(CallFailed, match="no longer holds the lease"):
            await cluster.write_status(training, {"step": 2})
        assert api.status() == {"step": 1}
        await leading.end()

    run(test)


def test_lease_outlasts_the_last_renewal_attempt() -> None:
    assert (
        leader_election.PERIOD_SECONDS + leader_election.RENEW_SECONDS + leader_election.TRY_SECONDS
        <= leader_election.LEASE_SECONDS
    )


@pytest.mark.parametrize("how", ["drops", "broken", "garbled"])
def test_resync_survives_api_server_errors(how: str) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator, queue = Operator(api_client), WorkQueue[Key]()
        api.create()
        setattr(api, how, True)
        settings = OperatorConfig(resync_seconds=0.01)
        resyncing = asyncio.create_task(
            handlers.resync(
                operator.cluster, operator.cache, operator.reconciler.owned_objects, queue, operator.health, settings
            )
        )
        await until(lambda: api.requests > 3)
        assert len(queue) == 0
        setattr(api, how, False)
        await until(lambda: len(queue) == 1)
        assert not resyncing.done()
        resyncing.cancel()

    run(test)


class Watched(ThreadingHTTPServer):
    """An API server for kopf to watch. It runs in a thread because kopf cancels the tasks of its own loop."""

    daemon_threads = True

    def __init__(self, failures: int, errors: int, silent: bool = False) -> None:
        super().__init__(("127.0.0.1", 0), Watcher)
        self.failures, self.errors = failures, errors  # of lists; in watches
        self.silent = silent  # watches in which nothing happens are not even answered
        self.end = threading.Event()


class Watcher(BaseHTTPRequestHandler):
    """Answers kopf."""

    server: Watched

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        if path in KINDS:
            return self._answer(200, KINDS[path])
        if "watch=true" in query:
            return self._watch(path)
        if self.server.failures > 0:
            self.server.failures -= 1
            return self._answer(503, {"kind": "Status", "message": "etcdserver: leader changed"})
        items = [TRAINING] if "distributedtrainings" in path else []
        return self._answer(200, {"metadata": {"resourceVersion": "1"}, "items": items})

    def _watch(self, path: str) -> None:
        if self.server.silent and "pods" in path:
            self.server.end.wait(30)
            return
        self.send_response(200)
        self.end_headers()
        if "distributedtrainings" in path:
            if self.server.errors > 0:
                self.server.errors -= 1
                status = {"kind": "Status", "code": 500, "message": "etcdserver: no leader"}
                self.wfile.write(json.dumps({"type": "ERROR", "object": status}).encode() + b"\n")
                return
            changed = {**TRAINING, "metadata": {**TRAINING["metadata"], "name": "changed"}}
            self.wfile.write(json.dumps({"type": "MODIFIED", "object": changed}).encode() + b"\n")
        self.wfile.flush()
        self.server.end.wait(30)

    def _answer(self, code: int, body: Any) -> None:
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        pass


def resource(name: str, kind: str) -> dict[str, Any]:
    verbs = ["get", "list", "watch", "patch"]
    return {"name": name, "singularName": kind.lower(), "kind": kind, "namespaced": True, "verbs": verbs}


def group(name: str, version: str) -> dict[str, Any]:
    served = {"groupVersion": f"{name}/{version}", "version": version}
    return {"name": name, "versions": [served], "preferredVersion": served}


KINDS = {
    "/api": {"versions": ["v1"]},
    "/api/v1": {"resources": [resource("pods", "Pod"), resource("namespaces", "Namespace")]},
    "/apis": {"groups": [group("paceline.dev", "v1alpha1"), group("apiextensions.k8s.io", "v1")]},
    "/apis/paceline.dev/v1alpha1": {"resources": [resource("distributedtrainings", "DistributedTraining")]},
    "/apis/apiextensions.k8s.io/v1": {"resources": [resource("customresourcedefinitions", "CustomResourceDefinition")]},
}
TRAINING: dict[str, Any] = {
    "apiVersion": "paceline.dev/v1alpha1",
    "kind": "DistributedTraining",
    "metadata": {"name": KEY.name, "namespace": KEY.namespace, "uid": "u", "resourceVersion": "1"},
}


@pytest.fixture
def watched(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Watched]:
    server = Watched(*request.param)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "a", "user": "b"}}],
        "clusters": [{"name": "a", "cluster": {"server": f"http://127.0.0.1:{server.server_address[1]}"}}],
        "users": [{"name": "b", "user": {"token": "t"}}],
    }
    (tmp_path / "config").write_text(yaml.safe_dump(config))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    monkeypatch.setattr(handlers, "LONGEST_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(handlers, "WATCH_AGAIN_SECONDS", 0.01)
    monkeypatch.setattr(handlers, "END_SECONDS", 0.1)
    yield server
    server.end.set()
    server.shutdown()
    server.server_close()


@pytest.mark.parametrize(
    "watched", [(0, 0), (30, 0), (0, 1), (0, 3, True)], indirect=True, ids=["well", "busy", "confused", "silent"]
)
def test_watches_survive_api_server_errors(watched: Watched) -> None:
    seen: list[Key] = []

    async def work(key: Key) -> float | None:
        seen.append(key)
        return None

    async def main() -> None:
        queue, stop = WorkQueue[Key](), asyncio.Event()
        defined: Any = SimpleNamespace(serves_trainings=lambda: asyncio.sleep(0, True))
        tasks = [
            asyncio.create_task(queue.run(work)),
            asyncio.create_task(
                handlers.watch(defined, queue, TrainingCache(), OperatorHealth(Metrics()), OperatorConfig(), stop)
            ),
        ]
        await until(lambda: {KEY, Key("team", "changed")} <= set(seen))
        signal.raise_signal(signal.SIGTERM)
        await until(stop.is_set)
        watched.end.set()
        for task in reversed(tasks):
            assert not task.done()
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        later = asyncio.get_running_loop()._scheduled  # type: ignore[attr-defined]
        assert "pthread_kill" not in repr(later), "kopf has set a time at which to kill the process"

    asyncio.run(main())
    assert (watched.failures, watched.errors) == (0, 0)


def test_backoff_is_capped_and_never_gives_up() -> None:
    pauses = list(itertools.islice(handlers.Backoff(), 1000))
    assert pauses == list(itertools.islice(handlers.Backoff(), 1000)), "each call restarts the backoff"
    assert (pauses[0], max(pauses)) == (1, handlers.LONGEST_PAUSE_SECONDS)


def test_cancelled_work_item_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """On exit, kopf cancels every task of the loop that started after it."""
    monkeypatch.setattr(workqueue, "PAUSE_SECONDS", 0.0)
    tasks: list[asyncio.Task[Any]] = []

    async def work(_: str) -> float | None:
        task = asyncio.current_task()
        assert task is not None
        tasks.append(task)
        if len(tasks) == 1:
            await asyncio.Event().wait()
        return None

    async def main() -> None:
        queue: WorkQueue[str] = WorkQueue()
        queue.add("a")
        running = asyncio.create_task(queue.run(work))
        await until(lambda: len(tasks) == 1)
        tasks[0].cancel()
        await until(lambda: len(tasks) == 2 and len(queue) == 0)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    asyncio.run(main())
