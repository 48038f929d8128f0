"""The kopf handlers. Watches put keys into the work queue, which calls reconcile."""

import asyncio
import logging
import signal
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import kopf

from paceline_operator.kubernetes_api import trust
from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS
from paceline_operator.kubernetes_api.cluster import PART, Cluster, Key, Object
from paceline_operator.kubernetes_api.http_client import CONNECT_SECONDS, WATCH_SECONDS
from paceline_operator.kubernetes_api.owned_objects import OwnedObjects
from paceline_operator.objects import labels
from paceline_operator.scheduling.kueue.workloads import Workloads
from paceline_operator.settings import OperatorConfig
from paceline_operator.watches.list_watch import ListWatch, is_cancelled
from paceline_operator.watches.training_cache import TrainingCache
from paceline_operator.watches.watch_health import OperatorHealth, WatchHealth
from paceline_operator.workqueue import WorkQueue

log = logging.getLogger("paceline.operator")
WATCH_AGAIN_SECONDS = 5.0
LONGEST_PAUSE_SECONDS = 15.0
CRD_POLL_SECONDS = 0.5  # Interval between checks for the CRD.
END_SECONDS = 10.0  # Time for kopf to stop its tasks. It gives them 5 seconds.


class Backoff:
    """An endless series of retry delays in seconds. kopf gives up and exits when a finite one runs out."""

    def __iter__(self) -> Iterator[float]:
        pause = 1.0
        while True:
            yield pause
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)


class NoDifferences(kopf.DiffBaseStorage):
    """A diff storage that stores nothing. kopf would copy each object twice for a diff that is never used."""

    def build(self, *, body: kopf.Body, extra_fields: Any = None) -> kopf.BodyEssence:  # noqa: ARG002
        """Return an empty essence, so that nothing is compared."""
        return kopf.BodyEssence()

    def fetch(self, *, body: kopf.Body) -> kopf.BodyEssence | None:  # noqa: ARG002
        """Return None, because nothing is stored."""
        return None

    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        """Store nothing."""


def registry(queue: WorkQueue[Key], cache: TrainingCache, health: OperatorHealth) -> kopf.OperatorRegistry:
    """Return handlers that only update the cache and enqueue keys. No decision is made from an event."""
    out = kopf.OperatorRegistry()

    @kopf.on.startup(registry=out)
    async def configure(settings: kopf.OperatorSettings, **_: Any) -> None:
        settings.process.ultimate_exiting_timeout = None  # Otherwise SIGKILL follows ten minutes after a watch breaks.
        settings.posting.enabled = False
        settings.scanning.disabled = True
        settings.watching.server_timeout = WATCH_SECONDS
        settings.watching.client_timeout = WATCH_SECONDS + 60
        settings.watching.connect_timeout = CONNECT_SECONDS
        settings.watching.chunk_size = PART
        settings.networking.error_backoffs = Backoff()
        settings.persistence.diffbase_storage = NoDifferences()
        # An invalid name, so no object has it. Otherwise kopf would try forever to remove its own finalizer.
        settings.persistence.finalizer = "none at all"

    @kopf.on.login(registry=out, retries=10, backoff=1.0)
    async def login(**kwargs: Any) -> kopf.ConnectionInfo | None:
        found = kopf.login_with_service_account(**kwargs) or kopf.login_with_kubeconfig(**kwargs)
        return trust.for_kopf(found) if found else None

    @kopf.on.event(labels.GROUP, labels.VERSION, labels.PLURAL, registry=out)
    async def training_changed(event: Any, namespace: str | None, name: str | None, **_: Any) -> None:
        assert namespace is not None, "trainings have one"
        assert name is not None, "and this too"
        _record_event(health.trainings, event["type"], event["object"])
        key = Key(namespace, name)
        cache.record_training(key, event["object"], gone=event["type"] == "DELETED")
        queue.add(key)

    return out


def pod_changed(
    queue: WorkQueue[Key], cache: TrainingCache, health: OperatorHealth, kind: str | None, pod: Object
) -> None:
    """Cache a pod event and enqueue its training."""
    _record_event(health.pods, kind, pod)
    key = Key(pod["metadata"]["namespace"], labels.training_of(pod["metadata"]))
    cache.record_pod(key, pod, gone=kind == "DELETED")
    queue.add(key)


def owned_changed(
    queue: WorkQueue[Key], cache: TrainingCache, owned: OwnedObjects, kind: str, event: str | None, item: Object
) -> None:
    """Enqueue a training whose Service or NetworkPolicy someone else has changed or deleted."""
    key = Key.of(item)
    is_gone = event == "DELETED"
    if owned.differs(kind, key, None if is_gone else item["metadata"]["resourceVersion"]):
        if is_gone:  # The training may be gone too, which a different watch reports.
            cache.read_again(key)
        queue.add(key)


async def watch_workloads(
    cluster: Cluster, queue: WorkQueue[Key], workloads: Workloads, settings: OperatorConfig
) -> None:
    """Once a training uses Kueue, enqueue each training whose Workload changes, until cancelled."""

    def changed(_event: str | None, item: Object) -> None:
        key = Key(item["metadata"]["namespace"], labels.training_of(item["metadata"]))
        workloads.changed(key)
        queue.add(key)

    await workloads.in_use.wait()
    await ListWatch(cluster, "Workload", settings.watch, changed).run()


def _record_event(watch: WatchHealth, kind: str | None, item: Object) -> None:
    """Record a watch event for the health check. Objects in the initial list have no event type."""
    metadata = item["metadata"]
    version = None if kind == "DELETED" else metadata["resourceVersion"]
    watch.seen(metadata["uid"], version, first=kind is None)


async def wait_for_crd(cluster: Cluster) -> None:
    """Wait for the CRD. kopf looks for it only once, and watches nothing if it appears later."""
    name = f"{labels.PLURAL}.{labels.GROUP}"
    last_problem = ""
    while True:
        try:
            if await cluster.serves_trainings():
                return
            problem = (
                f"the CustomResourceDefinition {name} is not installed: install the chart, or apply manifests/crd.yaml"
            )
        except TEMPORARY_ERRORS as error:
            problem = f"API discovery failed: {error}"
        if problem != last_problem:
            log.warning("%s", problem)
        last_problem = problem
        await asyncio.sleep(CRD_POLL_SECONDS)


async def watch(
    cluster: Cluster,
    queue: WorkQueue[Key],
    cache: TrainingCache,
    health: OperatorHealth,
    settings: OperatorConfig,
    stop: asyncio.Event,
) -> None:
    """Watch until cancelled. A signal sets `stop`."""
    scope: dict[str, Any] = {"namespaces": [settings.watch]} if settings.watch else {"clusterwide": True}
    # kopf would derive an identity from the user name, which a container's user may not have.
    scope["identity"] = settings.identity
    while not stop.is_set():
        await wait_for_crd(cluster)
        try:
            await _run(stop, registry=registry(queue, cache, health), standalone=True, **scope)
        except Exception:  # The API server can send any error through a watch, such as etcd having no leader.
            log.exception("the watches failed; restarting them in %g s", WATCH_AGAIN_SECONDS)
            await asyncio.sleep(WATCH_AGAIN_SECONDS)


async def _run(stop: asyncio.Event, **options: Any) -> None:
    """Run kopf until it stops, and make sure that it does stop.

    kopf cancels each task once and then waits. If its pause waiter is cancelled first, a watch that still awaits its
    response mistakes the cancellation for the end of a pause and runs forever. See
    https://github.com/nolar/kopf/blob/main/kopf/_cogs/clients/api.py, as of kopf 1.45.
    """
    others = asyncio.all_tasks()
    roots = set(await kopf.spawn_tasks(**options))
    stop_on_signals(stop)  # Replace kopf's signal handlers, to release the lease before kopf's slow shutdown.
    running = asyncio.create_task(kopf.run_tasks(roots, ignored=others))
    try:
        await asyncio.wait(roots, return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:
        running.cancel()
    while not (await asyncio.wait({running}, timeout=END_SECONDS))[0]:
        for task in asyncio.all_tasks() - others - roots - {running}:
            task.cancel()
    await running


def stop_on_signals(stop: asyncio.Event) -> None:
    """Set `stop` on SIGTERM or SIGINT."""
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)


async def resync(
    cluster: Cluster,
    cache: TrainingCache,
    owned_objects: OwnedObjects,
    queue: WorkQueue[Key],
    health: OperatorHealth,
    settings: OperatorConfig,
    soon: asyncio.Event | None = None,
) -> None:
    """Periodically enqueue unfinished trainings, missed events and outside changes, and detect dead watches.

    Setting `soon` triggers a resync immediately.
    """
    soon = soon or asyncio.Event()
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(settings.resync_seconds):  # wait_for() creates a task, which kopf may cancel.
                await soon.wait()
        soon.clear()
        try:
            trainings, pods, *versions = await cluster.versions(settings.watch)
            changed = owned_objects.missed(await cluster.owned_versions(settings.watch))
        except TEMPORARY_ERRORS as error:
            log.warning("could not list the trainings; retrying: %s", error)
            continue
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            continue
        health.trainings.listed({uid: str(entry.version) for uid, entry in trainings.items()})
        health.pods.listed({uid: str(entry.version) for uid, entry in pods.items()})
        health.checked()
        missed = cache.missed({**trainings, **pods}, *versions)
        for key in missed:
            cache.read_again(key)
        for key in {*missed, *changed, *cache.unfinished()}:
            queue.add(key)
