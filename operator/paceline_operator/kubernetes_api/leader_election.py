"""Leader election: of several operators only the holder of a Lease works.

The holder renews it every PERIOD_SECONDS, and stops when that has failed for RENEW_SECONDS: at the latest
PERIOD + RENEW + TRY seconds after it was last renewed, when no other process may have taken it yet. A process that
stood still for longer finds out before its next write (`Leadership.holds`). Who ends in order gives the lease back, so
that another begins at its next try.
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
from paceline_operator.settings import Settings

LEASE_SECONDS, PERIOD_SECONDS, RENEW_SECONDS = 15, 4, 8
RETRY_SECONDS, TRY_SECONDS = 1, 3  # between two tries; that one may take
log = logging.getLogger("paceline.operator")


class Leadership:
    """Whether this process may write; without an election it always may."""

    def __init__(self) -> None:
        self._renewed: float | None = None

    def renewed(self, asked: float) -> None:
        """The lease was given for what was asked for at this time."""
        self._renewed = asked

    def holds(self) -> bool:
        """Whether no other process can have taken the lease yet."""
        return self._renewed is None or clock.elapsed() < self._renewed + LEASE_SECONDS


class Lock(LeaseLock):
    """The library's lock, but for a `create` that passes its own client's validation (kubernetes 37.0)."""

    async def create(self, name: str, namespace: str, election_record: LeaderElectionRecord) -> bool:
        """Create the Lease; False when another was first."""
        body = client.V1Lease(metadata=client.V1ObjectMeta(name=name), spec=self.update_lease(election_record))
        try:
            await self.api_instance.create_namespaced_lease(namespace, body)
        except ApiException as error:
            log.info("the lease was not created: %s", error.reason)
            return False
        return True

    async def release(self) -> None:
        """Give the lease back, if it is ours."""
        try:
            async with asyncio.timeout(TRY_SECONDS):
                lease = await self.api_instance.read_namespaced_lease(self.name, self.namespace)
                if lease.spec is not None and lease.spec.holder_identity == self.identity:
                    lease.spec.holder_identity = None
                    await self.api_instance.replace_namespaced_lease(self.name, self.namespace, lease)
        except (ApiException, aiohttp.ClientError, OSError) as error:
            log.warning("the lease could not be given back, and ends by itself: %s", error)


class Election(LeaderElection):
    """The library's election, which ends when the API server does not answer; this one tries again then too."""

    def __init__(self, config: Config, leadership: Leadership) -> None:
        super().__init__(config)
        self._leadership, self._observed = leadership, clock.elapsed()  # the latter: when the lease last changed

    async def renew_loop(self) -> None:
        """Renew the lease until that fails: less often than others ask for it, who are to begin soon."""
        self.election_config.retry_period = PERIOD_SECONDS
        await super().renew_loop()

    async def try_acquire_or_renew(self) -> bool:
        """Whether the lease is held now; False also when the API server does not answer."""
        asked, known = clock.elapsed(), self.observed_record
        # The library lets another's lease end by the wall clock, which may be set: it is told how long ago that was.
        self.observed_time_milliseconds = int(1000 * (time.time() - (asked - self._observed)))
        try:
            async with asyncio.timeout(TRY_SECONDS):
                holds = bool(await super().try_acquire_or_renew())
            if holds:
                self._leadership.renewed(asked)
            return holds
        except (aiohttp.ClientError, OSError) as error:  # TimeoutError is one of them
            log.warning("the lease could not be asked for or renewed: %s: %s", type(error).__name__, error)
            return False
        finally:
            if self.observed_record is not known:
                self._observed = clock.elapsed()


async def run_as_leader(
    api: client.ApiClient, settings: Settings, leadership: Leadership, work: Callable[[], Awaitable[None]]
) -> None:
    """Work while this process holds the lease; returns when it was lost, and raises what ends the work.

    Cancelled, it ends the work first, and then gives the lease back.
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

    log.info("%s waits for the lease %s/%s", settings.identity, settings.namespace, settings.lease)
    config = Config(lock, LEASE_SECONDS, RENEW_SECONDS, RETRY_SECONDS, begin, end)
    election, leading = asyncio.create_task(Election(config, leadership).run()), asyncio.create_task(lead())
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
