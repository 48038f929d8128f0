"""The script's requests to the store on the control server: collectives, data seeds and termination."""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, TypeVar

from torch.utils.data import get_worker_info

from paceline.training.control import store_requests as requests
from paceline.training.control.collectives.store_connection import StoreConnection
from paceline.training.control.own_process import OwnProcess
from paceline.training.control.store_requests import StoreRequest
from paceline_core.errors import PacelineError, UsageError
from paceline_core.lifecycle.launch import ProcessSettings

T = TypeVar("T")
log = logging.getLogger("paceline")


class CallSite(NamedTuple):
    """The data position at which the script called a collective.

    It matches a replacement's call to the original one.
    """

    data: str = ""  # The label of its data position.
    in_steps: bool = False  # It is within an epoch.
    is_early: bool = False  # The script has not reached the snapshot's data position yet.
    is_clear: bool = True  # A replacement would compute the same label.


class StoreClient:
    """A client whose requests are all safe to retry. The methods raise PeerLost or UsageError, as the store does.

    The script's threads take turns, one request at a time, so a collective blocks the others.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        connect_timeout: float | None = None,
        call_site: Callable[[], CallSite] = CallSite,
        waited: Callable[[float], None] = lambda _: None,
    ) -> None:
        self._waited = waited  # Receives the seconds of each collective.
        self._launch = launch
        self._call_site = call_site
        self._connection = StoreConnection(launch, max(launch.start_limit, launch.step_limit), connect_timeout)
        self._lock = threading.RLock()
        self._own = OwnProcess()
        self._calls = 0
        self._here = "", -1  # The last call site, and the number of earlier calls there.
        self.is_alone = False  # In a dry run, collectives involve no other worker.

    @property
    def world_size(self) -> int:
        """Return the number of workers."""
        return self._launch.world_size

    @property
    def rank(self) -> int:
        """Return this worker's rank."""
        return self._launch.ordinal

    @contextmanager
    def alone(self, is_alone: bool = True) -> Iterator[None]:
        """Return a context in which collectives involve no other worker, if `is_alone` is True."""
        before = self.is_alone
        self.is_alone = before or is_alone
        try:
            yield
        finally:
            self.is_alone = before

    def gather(self, what: str, value: str) -> list[str]:
        """Return every worker's value in rank order. `what` names the function that the script called."""
        if self.is_alone:
            return [value] * self.world_size
        with self._lock:
            self._calls += 1
            here = self._call_site()
            self._here = here.data, (self._here[1] + 1 if self._here[0] == here.data else 0)
            position = f"{here.data}#{self._here[1]}"
            flags = here.in_steps, here.is_early, here.is_clear
            began = time.perf_counter()
            values = self._ask(requests.Gather(self._calls, what, value, position, *flags))
            self._waited(time.perf_counter() - began)
            return values

    def first(self, name: str, value: str, waits_for: str) -> str:
        """Return the first value that worker 0 stored under this name.

        A replacement of worker 0 gets the same value.
        """
        return self._ask(requests.FirstValue(name, value, waits_for))

    def differs_from(self, name: str, text: str) -> int | None:
        """Return a worker that stored another text under this name, or None. This does not wait for the others."""
        return self._ask(requests.CompareText(name, text))

    def declare_irreplaceable(self, reason: str) -> None:
        """Have the whole training restart if this worker is lost, even where the others could continue."""
        self._ask(requests.Irreplaceable(reason))

    def report_unused_gpu(self) -> None:
        """Have the training's status say that this worker trains on the CPU, although it was given a GPU."""
        self._ask(requests.GpuUnused())

    def ending(self, checkpoint: int, ends: bool) -> tuple[bool, int]:
        """Ask about the checkpoint that precedes an exit.

        Return whether the wait is over, and the step of the newest complete checkpoint, or 0. `checkpoint` is the step
        for which this worker has sent its snapshot. If that is 0 and `ends` is set, a checkpoint is requested.
        """
        state = self._ask(requests.AwaitCheckpoint(checkpoint, ends))
        return state.over, state.saved

    def close(self, leave: bool) -> None:
        """Close the connection. If `leave` is True, first report that this worker is done."""
        with self._lock:
            try:
                if self._connection.was_opened and leave:
                    self._ask(requests.LeaveStore())
            except PacelineError as error:
                log.warning("could not report that this worker is done: %s", error)
            self._connection.close()

    def _ask(self, request: StoreRequest[T]) -> T:
        if not self._own or get_worker_info() is not None:
            raise UsageError(
                "paceline.all_gather(), mean() and shard() must be called in the script's own process, not in a "
                "DataLoader worker or another forked process"
            )
        with self._lock:
            return self._connection.request(request)
