"""kopf's handlers: its watches put keys into the work queue, which calls reconcile."""

import asyncio
import logging
import signal
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import kopf

from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS
from paceline_operator.kubernetes_api.cluster import PART, Cluster, Key, Object
from paceline_operator.kubernetes_api.http_client import CONNECT_SECONDS, WATCH_SECONDS
from paceline_operator.kubernetes_api.owned_objects import OwnedObjects
from paceline_operator.objects import labels
from paceline_operator.settings import Settings
from paceline_operator.watches.list_watch import is_cancelled
from paceline_operator.watches.training_cache import TrainingCache
from paceline_operator.watches.watch_health import Health, WatchHealth
from paceline_operator.workqueue import WorkQueue

log = logging.getLogger("paceline.operator")
WATCH_AGAIN_SECONDS, LONGEST_PAUSE_SECONDS = 5.0, 15.0
DEFINED_SECONDS = 0.5  # between two looks at whether the CustomResourceDefinition is there
END_SECONDS = 10.0  # that kopf may take to end its tasks; it gives them 5


class Backoff:
    """Seconds between two tries of one call, without end: kopf gives up, and ends, when it runs out of them."""

    def __iter__(self) -> Iterator[float]:
        pause = 1.0
        while True:
            yield pause
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)


class NoDifferences(kopf.DiffBaseStorage):
    """Keeps nothing of an object: kopf would copy each twice to find out what has changed, which nobody asks here."""

    def build(self, *, body: kopf.Body, extra_fields: Any = None) -> kopf.BodyEssence:  # noqa: ARG002 - kopf's
        """What of an object would be compared."""
        return kopf.BodyEssence()

    def fetch(self, *, body: kopf.Body) -> kopf.BodyEssence | None:  # noqa: ARG002
        """What was kept."""
        return None

    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        """Keep it."""


def registry(queue: WorkQueue[Key], cache: TrainingCache, health: Health) -> kopf.OperatorRegistry:
    """Handlers that only keep what they are told, and say what to look at: nothing is decided from an event."""
    out = kopf.OperatorRegistry()

    @kopf.on.startup(registry=out)
    async def configure(settings: kopf.OperatorSettings, **_: Any) -> None:
        settings.process.ultimate_exiting_timeout = None  # else SIGKILL follows ten minutes after a watch broke
        settings.posting.enabled = False
        settings.scanning.disabled = True
        settings.watching.server_timeout = WATCH_SECONDS
        settings.watching.client_timeout = WATCH_SECONDS + 60
        settings.watching.connect_timeout = CONNECT_SECONDS
        settings.watching.chunk_size = PART
        settings.networking.error_backoffs = Backoff()
        settings.persistence.diffbase_storage = NoDifferences()
        settings.persistence.finalizer = "none at all"  # no valid name: kopf would try for ever to take its own away

    @kopf.on.login(registry=out, retries=10, backoff=1.0)
    async def login(**given: Any) -> kopf.ConnectionInfo | None:
        return kopf.login_with_service_account(**given) or kopf.login_with_kubeconfig(**given)

    @kopf.on.event(labels.GROUP, labels.VERSION, labels.PLURAL, registry=out)
    async def training_changed(event: Any, namespace: str | None, name: str | None, **_: Any) -> None:
        assert namespace is not None, "trainings have one"
        assert name is not None, "and this too"
        _record_event(health.trainings, event["type"], event["object"])
        key = Key(namespace, name)
        cache.tell_training(key, event["object"], gone=event["type"] == "DELETED")
        queue.add(key)

    return out


def pod_changed(queue: WorkQueue[Key], cache: TrainingCache, health: Health, kind: str | None, pod: Object) -> None:
    """Keep what the watch of pods tells, and look at the training."""
    _record_event(health.pods, kind, pod)
    key = Key(pod["metadata"]["namespace"], labels.training_of(pod["metadata"]))
    cache.tell_pod(key, pod, gone=kind == "DELETED")
    queue.add(key)


def owned_changed(
    queue: WorkQueue[Key], cache: TrainingCache, owned: OwnedObjects, kind: str, event: str | None, item: Object
) -> None:
    """Look at a training whose Service or NetworkPolicy somebody else has changed or deleted."""
    key, is_gone = Key.of(item), event == "DELETED"
    if owned.differs(kind, key, None if is_gone else item["metadata"]["resourceVersion"]):
        if is_gone:  # perhaps with its training, of which another watch tells
            cache.read_again(key)
        queue.add(key)


def _record_event(watch: WatchHealth, kind: str | None, item: Object) -> None:
    """Record that a watch told of an object; what is in the list that it begins with has no type."""
    metadata = item["metadata"]
    version = None if kind == "DELETED" else metadata["resourceVersion"]
    watch.seen(metadata["uid"], version, first=kind is None)


async def until_defined(cluster: Cluster) -> None:
    """Wait for the CustomResourceDefinition: kopf looks for it once, and watches nothing where it comes later."""
    name, said = f"{labels.PLURAL}.{labels.GROUP}", ""
    while True:
        try:
            if await cluster.serves_trainings():
                return
            why = f"the CustomResourceDefinition {name} is not there: the chart brings it, or manifests/crd.yaml"
        except TEMPORARY_ERRORS as error:
            why = f"the API server does not say what it serves: {error}"
        if why != said:
            log.warning("%s", why)
        said = why
        await asyncio.sleep(DEFINED_SECONDS)


async def watch(
    cluster: Cluster,
    queue: WorkQueue[Key],
    cache: TrainingCache,
    health: Health,
    settings: Settings,
    stop: asyncio.Event,
) -> None:
    """Watch until cancelled. A signal sets `stop`."""
    scope: dict[str, Any] = {"namespaces": [settings.watch]} if settings.watch else {"clusterwide": True}
    # kopf would make up an identity from the user's name, which a container's user need not have
    scope["identity"] = settings.identity
    while not stop.is_set():
        await until_defined(cluster)
        try:
            await _run(stop, registry=registry(queue, cache, health), standalone=True, **scope)
        except Exception:  # whatever the API server put into a watch: that etcd has no leader, say
            log.exception("the watches broke, and begin anew in %g s", WATCH_AGAIN_SECONDS)
            await asyncio.sleep(WATCH_AGAIN_SECONDS)


async def _run(stop: asyncio.Event, **how: Any) -> None:
    """Run kopf until it ends, and see to it that it does.

    It cancels each task once, and waits. But a watch that still waits for its answer takes that for the end of a pause,
    if the task that waits for pauses was cancelled before it, and goes on without an end (kopf 1.45, clients/api.py).
    """
    others = asyncio.all_tasks()
    roots = set(await kopf.spawn_tasks(**how))
    stop_on_signals(stop)  # in the place of kopf's handlers: the lease is given back before kopf takes its time to end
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
    """Set `stop` when the kubelet, or somebody at a keyboard, tells this process to end."""
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)


async def resync(
    cluster: Cluster,
    cache: TrainingCache,
    owned_objects: OwnedObjects,
    queue: WorkQueue[Key],
    health: Health,
    settings: Settings,
    soon: asyncio.Event | None = None,
) -> None:
    """Now and then reconcile what goes on, what a watch has missed, and what others changed; notice a dead watch.

    When `soon` is set, at once.
    """
    soon = soon or asyncio.Event()
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(settings.resync_seconds):  # wait_for() would make a task, which kopf may cancel
                await soon.wait()
        soon.clear()
        try:
            trainings, pods, *versions = await cluster.versions(settings.watch)
            changed = owned_objects.missed(await cluster.owned_versions(settings.watch))
        except TEMPORARY_ERRORS as error:
            log.warning("the trainings could not be listed, and are asked for again: %s", error)
            continue
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            continue
        health.trainings.listed({uid: str(it.version) for uid, it in trainings.items()})
        health.pods.listed({uid: str(it.version) for uid, it in pods.items()})
        health.checked()
        missed = cache.missed({**trainings, **pods}, *versions)
        for key in missed:
            cache.read_again(key)
        for key in {*missed, *changed, *cache.unfinished()}:
            queue.add(key)
