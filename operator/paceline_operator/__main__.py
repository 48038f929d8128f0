"""`python -m paceline_operator`: manage the trainings of a cluster, or of one namespace, until stopped."""

import asyncio
import logging
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from operator import call
from urllib.request import getproxies_environment

try:
    from kubernetes.aio import client, config
except ModuleNotFoundError as missing:
    sys.exit(f"the operator needs the extra `operator` ({missing}): pip install '/path/to/paceline[operator]'")

from paceline_operator import garbage_collection, handlers
from paceline_operator.kubernetes_api import deep_json, trust
from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS
from paceline_operator.kubernetes_api.cluster import IN_FLIGHT, LISTED, Cluster, Key
from paceline_operator.kubernetes_api.leader_election import Leadership, run_as_leader
from paceline_operator.kubernetes_api.pod_links import PodLinks, affordable_links
from paceline_operator.kubernetes_api.status_poller import StatusPoller
from paceline_operator.observability import http_pages, logs
from paceline_operator.observability.metrics import Metrics
from paceline_operator.observability.training_series import TrainingSeries
from paceline_operator.reconcile import Reconciler
from paceline_operator.settings import OperatorConfig, read
from paceline_operator.watches.list_watch import ListWatch
from paceline_operator.watches.marked_nodes import MarkedNodes
from paceline_operator.watches.training_cache import TrainingCache
from paceline_operator.watches.watch_health import OperatorHealth
from paceline_operator.workqueue import WorkQueue

Lead = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]  # Runs the work once this process is the leader.
WATCHES = 11  # Connections for watches and reads, in addition to those for writes.
# Timeouts for the first list of pods and of versions. After a timeout, each training is read individually.
LIST_SECONDS = 30.0
COMPARE_SECONDS = 5.0
log = logging.getLogger("paceline.operator")


def main() -> int:
    """Run the operator and return its exit code.

    The code is 0 after a signal, 1 after a lost lease or an error (the kubelet then restarts it), and 2 for invalid
    settings.
    """
    garbage_collection.enable_short_collections()
    deep_json.read_everywhere()
    try:
        settings = read(os.environ)
    except ValueError as error:
        print(error, file=sys.stderr)
        return 2
    logs.configure(settings.log_format)
    return asyncio.run(_run(settings))


async def _run(settings: OperatorConfig) -> int:
    try:
        config.load_incluster_config()  # type: ignore[no-untyped-call]
    except config.ConfigException:
        await config.load_kube_config()  # type: ignore[no-untyped-call]
    stop = asyncio.Event()
    handlers.stop_on_signals(stop)
    metrics = Metrics()
    leadership = Leadership()
    health = OperatorHealth(metrics)
    configuration = trust.client_configuration()
    configuration.connection_pool_maxsize = IN_FLIGHT + WATCHES  # Each TLS connection takes 256 KiB.
    # With trust_env, every request looks up the proxies, so enable it only if there are any.
    configuration.client_session_kwargs = {"trust_env": bool(getproxies_environment())}
    connect = partial(client.ApiClient, configuration)  # Run in a thread, because it may load all system CAs.
    async with await asyncio.to_thread(connect) as api, await asyncio.to_thread(connect) as api_of_lease:
        runner = await http_pages.serve(settings.web, metrics, health)
        cluster = Cluster(api, metrics, leadership.holds)
        lead: Lead = partial(run_as_leader, api_of_lease, settings, leadership) if settings.leader_election else call
        work = asyncio.create_task(_work(cluster, settings, health, metrics, stop, lead))
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait({work, stopped}, return_when=asyncio.FIRST_COMPLETED)
        ended = work.done() and not stop.is_set()
        work.cancel()
        results = await asyncio.gather(work, return_exceptions=True)
        stopped.cancel()
        await runner.cleanup()
    if ended:
        log.error("the operator is exiting", exc_info=results[0])
    return 1 if ended else 0


async def _work(
    cluster: Cluster,
    settings: OperatorConfig,
    health: OperatorHealth,
    metrics: Metrics,
    stop: asyncio.Event,
    lead: Lead,
) -> None:
    """Watch from the start and reconcile while leader, until cancelled. Raise on an error or a lost lease."""
    queue: WorkQueue[Key] = WorkQueue(lambda key: key.namespace)
    poller = StatusPoller(settings.poll_seconds, queue.add)
    links = PodLinks(queue.add, affordable_links())
    series = TrainingSeries()
    cache = TrainingCache()
    soon = asyncio.Event()

    def enqueue_unfinished() -> None:
        for key in cache.unfinished():
            queue.add(key)

    nodes = MarkedNodes(settings.node_marks, enqueue_unfinished)
    reconciler = Reconciler(cluster, cache, poller, links, settings, metrics, series, nodes)

    async def reconcile() -> None:
        metrics.registry.register(series)
        metrics.became_leader()
        log.info("watching trainings in %s", settings.watch or "all namespaces")
        await _until_known(cluster, cache, settings)
        standing_by.cancel()
        await asyncio.wait({standing_by})
        for key in cache.known():
            queue.add(key)
        await queue.run(metrics.measured("training", reconciler.reconcile))

    async with asyncio.TaskGroup() as group:
        # Drain the queue while on standby, or keys would pile up for weeks.
        standing_by = group.create_task(queue.run(lambda _: asyncio.sleep(0)))
        group.create_task(poller.run())
        group.create_task(links.run())
        group.create_task(nodes.run(cluster))
        group.create_task(handlers.resync(cluster, cache, reconciler.owned_objects, queue, health, settings, soon))
        on_pod_event = partial(handlers.pod_changed, queue, cache, health)
        group.create_task(ListWatch(cluster, "Pod", settings.watch, on_pod_event, soon.set, cache.pods_listed).run())
        for kind in LISTED:
            changed = partial(handlers.owned_changed, queue, cache, reconciler.owned_objects, kind)
            group.create_task(ListWatch(cluster, kind, settings.watch, changed, soon.set).run())
        group.create_task(handlers.watch_workloads(cluster, queue, reconciler.workloads, settings))
        group.create_task(handlers.watch(cluster, queue, cache, health, settings, stop))
        await lead(reconcile)
        raise RuntimeError("the lease was lost")


async def _until_known(cluster: Cluster, cache: TrainingCache, settings: OperatorConfig) -> None:
    """Wait until all pods are cached. Until then, each training needs a list call of its own.

    A standby has them cached, but its watches may lag behind the old leader's last writes. Comparing resource versions
    reveals that.
    """
    if not cache.pods_listed.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(LIST_SECONDS):
                await cache.pods_listed.wait()
        return
    try:
        async with asyncio.timeout(COMPARE_SECONDS):
            trainings, pods, *versions = await cluster.versions(settings.watch)
        behind = cache.missed({**trainings, **pods}, *versions)
    except TEMPORARY_ERRORS:
        behind = cache.known()
    for key in behind:
        cache.read_again(key)


if __name__ == "__main__":
    sys.exit(main())
