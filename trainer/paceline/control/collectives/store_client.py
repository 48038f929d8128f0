"""This worker's connection to what all workers hold in common: the store of shard 0 or of the coordinator."""

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch.utils.data import get_worker_info

from paceline.recovery.journal import journal
from paceline.transport import endpoint
from paceline.transport.channel import Channel
from paceline.transport.frames import FrameKind, Header
from paceline.transport.retries import persist
from paceline.worker.own_process import OwnProcess
from paceline_core.errors import PacelineError, UsageError
from paceline_core.launch import Launch

MARGIN_SECONDS = 15.0  # the server's limit passes first, because its error names who was waited for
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

    def __init__(self, launch: Launch, patience: float | None = None) -> None:
        self._launch, self._lock, self._own = launch, threading.Lock(), OwnProcess()
        self._training, self._journal = bytes.fromhex(launch.training_id), journal(launch)
        self._patience = patience  # for a connection, if not that of a start
        self._start_seconds = launch.start_limit
        self._seconds = max(self._start_seconds, launch.step_limit).plus(MARGIN_SECONDS)
        self._channel: Channel | None = None
        self._since = math.inf  # when it was open
        self._calls, self.used = 0, False
        self.place: Callable[[], ScriptPlace] = ScriptPlace
        self.is_alone = False  # what the script gives now counts nowhere, and others do not wait for it
        self._here = "", -1  # where the last value was given, and how many before it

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
            here = self.place()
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
                if self.used and leave:
                    self._ask({"op": "leave"})
            except PacelineError as error:
                log.warning("the end of this worker could not be told: %s", error)
            self._drop()

    def _ask(self, ask: Mapping[str, Any]) -> Any:
        if not self._own or get_worker_info() is not None:
            raise UsageError(
                "paceline.all_gather(), mean() and shard() are for the script's own process, and were called in one "
                "of its DataLoader's processes"
            )
        self._journal.asks(ask)
        answer = persist(lambda: self._try(ask), self._launch.timeouts.retry, since=lambda: self._since)
        self._journal.answered(ask, answer)
        return answer

    def _try(self, ask: Mapping[str, Any]) -> Any:
        try:
            if self._channel is None:
                self._since = math.inf
                self._channel = self._connect()
                self._since = time.monotonic()
            self._channel.send_json(self._header(FrameKind.STORE), ask)
            while (header := self._channel.expect(FrameKind.VALUE, FrameKind.WAITING)).kind is FrameKind.WAITING:
                self._channel.json(header)  # one that is behind comes to where this worker waits
            answer = self._channel.json(header)
            value = answer.get("value")
            while answer.get("more"):
                answer = self._channel.control(FrameKind.VALUE)
                value = [*(value or ()), *answer["value"]]
            return value
        except PacelineError:
            self._drop()
            raise

    def _connect(self) -> Channel:
        launch = self._launch
        patience = self._patience or (launch.return_limit if self.used else self._start_seconds)
        channel = endpoint.connect(
            launch.servers[0], self._training, launch.first_server, launch.tls, patience, self._seconds,
            launch.spec.coordinator_returns,
        )  # fmt: skip
        channel.introduce(self._header(FrameKind.HELLO), {"role": "worker", "channel": "store"}, self._journal.parts)
        self.used = True
        return channel

    def _drop(self) -> None:
        if self._channel:
            self._channel.close()
        self._channel = None

    def _header(self, kind: FrameKind) -> Header:
        return Header(kind, self._training, self._launch.ordinal, self._launch.incarnation)
