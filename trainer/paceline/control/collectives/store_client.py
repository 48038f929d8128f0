"""This worker's connection to what all workers hold in common: the store of shard 0 or of the coordinator."""

import logging
import threading
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch.utils.data import get_worker_info

from paceline.control.collectives.store_connection import StoreConnection
from paceline.control.own_process import OwnProcess
from paceline_core.errors import PacelineError, UsageError
from paceline_core.launch import Launch

log = logging.getLogger("paceline")


class ScriptPlace(NamedTuple):
    """Where the script gives a value to all: another process in this worker's place gives it there again."""

    data: str = ""  # its place in the data
    in_steps: bool = False  # of an epoch, and not between them
    is_early: bool = False  # it has not come to where this process goes on
    is_clear: bool = True  # whether another process would call the place so too


class StoreClient:
    """Asks the store, over one connection that is made when it is first needed; a broken one is made anew.

    Every question may be asked again without harm. Raises PeerLost and UsageError, as the store does.
    """

    def __init__(
        self, launch: Launch, patience: float | None = None, call_site: Callable[[], ScriptPlace] = ScriptPlace
    ) -> None:
        self._launch = launch
        self._call_site = call_site
        self._connection = StoreConnection(launch, max(launch.start_limit, launch.step_limit), patience)
        self._lock = threading.Lock()
        self._own = OwnProcess()
        self._calls = 0
        self._here = "", -1  # The last call site, and the number of earlier calls there.
        self.is_alone = False  # In a dry run, collectives involve no other worker.

    @property
    def world_size(self) -> int:
        """How many workers share the store."""
        return self._launch.world_size

    @property
    def rank(self) -> int:
        """This worker's number."""
        return self._launch.ordinal

    def gather(self, what: str, value: str) -> list[str]:
        """Every worker's value, in rank order; `what` is the function that the script called."""
        if self.is_alone:
            return [value] * self.world_size
        with self._lock:
            self._calls += 1
            here = self._call_site()
            self._here = here.data, (self._here[1] + 1 if self._here[0] == here.data else 0)
            ask = {"op": "gather", "call": self._calls, "what": what, "value": value, **here._asdict()}
            ask["place"] = f"{ask.pop('data')}#{self._here[1]}"
            return [str(v) for v in self._ask(ask)]

    def first(self, name: str, value: str, waits_for: str) -> str:
        """What worker 0 said first under this name; of worker 0 that is `value`, unless it was replaced."""
        ask = {"op": "first", "name": name, "value": value, "waits_for": waits_for}
        with self._lock:
            return str(self._ask(ask))

    def differs_from(self, name: str, text: str) -> int | None:
        """The worker that said something else than `text` under this name, if there is one; nobody is waited for."""
        with self._lock:
            found = self._ask({"op": "agree", "name": name, "text": text})
            return None if found is None else int(found)

    def ending(self, checkpoint: int, ends: bool) -> tuple[bool, int]:
        """Whether no checkpoint is to be waited for (any more), and the newest that is whole (0: none).

        `checkpoint` is the one for which this worker has sent its state, 0 for none; then one is made if it `ends`.
        """
        with self._lock:
            answer = self._ask({"op": "ending", "step": checkpoint, "ends": ends})
            return bool(answer["over"]), int(answer["saved"])

    def close(self, leave: bool) -> None:
        """End the connection; with `leave`, tell that this worker is done."""
        with self._lock:
            try:
                if self._connection.was_opened and leave:
                    self._ask({"op": "leave"})
            except PacelineError as error:
                log.warning("the end of this worker could not be told: %s", error)
            self._connection.close()

    def _ask(self, ask: Mapping[str, Any]) -> Any:
        if not self._own or get_worker_info() is not None:
            raise UsageError(
                "paceline.all_gather(), mean() and shard() are for the script's own process, and were called in one "
                "of its DataLoader's processes"
            )
        return self._connection.request(ask)
