"""Leader election: of several operator replicas, only the holder of a Lease reconciles.

The holder renews the lease every PERIOD_SECONDS and stops once renewal has failed for RENEW_SECONDS. That is at most
PERIOD + RENEW + TRY seconds after the last renewal, before any other process may take the lease. A process that was
paused for longer finds out before its next write (`Leadership.holds`). On a clean shutdown the holder releases the
lease, so that a standby takes over at its next try.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

import aiohttp
from kubernetes.aio import client
from kubernetes.aio.client.exceptions import ApiException
from kubernetes.aio.leaderelection.electionconfig import Config
from kubernetes.aio.leaderelection.leaderelection import LeaderElection
from kubernetes.aio.leaderelection.leaderelectionrecord import LeaderElectionRecord
from kubernetes.aio.leaderelection.resourcelock.leaselock import LeaseLock

from paceline_operator import clock
from paceline_operator.settings import OperatorConfig

LEASE_SECONDS = 15
PERIOD_SECONDS = 4
RENEW_SECONDS = 8
RETRY_SECONDS = 1  # Interval between tries.
TRY_SECONDS = 3  # Timeout of one try.
log = logging.getLogger("paceline.operator")


class Leadership:
    """The record of whether this process is the leader, and so may write. Without leader election it always may."""

    def __init__(self) -> None:
        self._renewed: float | None = None

    def renewed(self, requested_at: float) -> None:
        """Record that the lease request sent at `requested_at` succeeded."""
        self._renewed = requested_at

    def holds(self) -> bool:
        """Return True if no other process can have taken the lease yet."""
        return self._renewed is None or clock.elapsed() < self._renewed + LEASE_SECONDS


class Lock(LeaseLock):
    """The library's lock, with a `create` that passes the client's own validation (kubernetes 37.0)."""

    async def create(self, name: str, namespace: str, election_record: LeaderElectionRecord) -> bool:
        """Create the Lease. Return False if that fails, as when another process was first."""
        body = client.V1Lease(metadata=client.V1ObjectMeta(name=name), spec=self.update_lease(election_record))
        try:
            await self.api_instance.create_namespaced_lease(namespace, body)
        except ApiException as error:
            log.info("could not create the lease: %s", error.reason)
            return False
        return True

    async def release(self) -> None:
        """Release the lease if this process holds it."""
        try:
            async with asyncio.timeout(TRY_SECONDS):
                lease = await self.api_instance.read_namespaced_lease(self.name, self.namespace)
                if lease.spec is not None and lease.spec.holder_identity == self.identity:
                    lease.spec.holder_identity = None
                    await self.api_instance.replace_namespaced_lease(self.name, self.namespace, lease)
        except (ApiException, aiohttp.ClientError, OSError) as error:
            log.warning("could not release the lease, which will expire instead: %s", error)


class Election(LeaderElection):
    """The library's election, changed to retry instead of exiting when the API server does not respond."""

    def __init__(self, config: Config, leadership: Leadership) -> None:
        super().__init__(config)
        self._leadership = leadership
        self._observed = clock.elapsed()  # When the lease last changed.

    async def renew_loop(self) -> None:
        """Renew the lease until a renewal fails. Standby replicas poll more often, so that they take over quickly."""
        self.election_config.retry_period = PERIOD_SECONDS
        await super().renew_loop()

    async def try_acquire_or_renew(self) -> bool:
        """Return True if this process now holds the lease. Return False if the API server does not respond."""
        requested_at = clock.elapsed()
        known = self.observed_record
        # The library expires another holder's lease by the wall clock, which can jump, so rebase it on the elapsed
        # time.
        self.observed_time_milliseconds = int(1000 * (time.time() - (requested_at - self._observed)))
        try:
            async with asyncio.timeout(TRY_SECONDS):
                holds = bool(await super().try_acquire_or_renew())
            if holds:
                self._leadership.renewed(requested_at)
            return holds
        except (aiohttp.ClientError, OSError) as error:  # This includes TimeoutError.
            log.warning("could not acquire or renew the lease: %s: %s", type(error).__name__, error)
            return False
        finally:
            if self.observed_record is not known:
                self._observed = clock.elapsed()


async def run_as_leader(
    api: client.ApiClient, settings: OperatorConfig, leadership: Leadership, work: Callable[[], Awaitable[None]]
) -> None:
    """Run `work` while this process holds the lease. Return when the lease is lost, and propagate errors from `work`.

    If cancelled, stop the work first and then release the lease.
    """
    lock = Lock(settings.lease, settings.namespace, settings.identity, api)
    leads = asyncio.Event()

    async def begin() -> None:
        leads.set()

    async def end() -> None:
        log.error("the lease was lost")

    async def lead() -> None:
        await leads.wait()
        await work()

    log.info("%s is waiting for the lease %s/%s", settings.identity, settings.namespace, settings.lease)
    config = Config(lock, LEASE_SECONDS, RENEW_SECONDS, RETRY_SECONDS, begin, end)
    election = asyncio.create_task(Election(config, leadership).run())
    leading = asyncio.create_task(lead())
    try:
        await asyncio.wait({election, leading}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        lost = election.done()
        for task in (leading, election):
            task.cancel()
        await asyncio.wait({leading, election})
        if not lost:
            await lock.release()
    if not leading.cancelled():
        await leading
    if not election.cancelled():
        await election
