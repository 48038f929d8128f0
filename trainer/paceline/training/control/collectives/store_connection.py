"""The request layer of the key-value store's clients."""

import math
import threading
import time
from typing import TypeVar

from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.connections import WORKER
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Hello
from paceline.base.transport.retries import persist
from paceline.training.control.journal import journal
from paceline.training.control.store_requests import StoreAnswer, StoreRequest
from paceline_core.errors import PacelineError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.lifecycle.limits import Limit

T = TypeVar("T")
MARGIN_SECONDS = 15.0  # The server must time out first, because its error names the worker that it waited for.


class StoreConnection:
    """One connection to the store on the control server. It is opened on demand, and reopened if it breaks.

    Threads take turns, one request at a time.
    """

    def __init__(self, launch: ProcessSettings, timeout: Limit, connect_timeout: float | None = None) -> None:
        self._launch = launch
        self._timeout = timeout.plus(MARGIN_SECONDS)
        self._connect_timeout = connect_timeout
        self._lock = threading.Lock()
        self._opened_at = math.inf
        self._journal = journal(launch)
        self.channel: Channel | None = None
        self.was_opened = False

    def open(self) -> None:
        """Connect now instead of at the first request."""
        persist(self._connected, self._launch.timeouts.retry)

    def request(self, message: StoreRequest[T], number: int = 0) -> T:
        """Send a request and return the answer. The server executes a retried request with a `number` only once."""
        with self._lock:
            self._journal.requested(message)
            retry = self._launch.timeouts.retry
            answer = persist(lambda: self._attempt(message, number), retry, since=lambda: self._opened_at)
            self._journal.answered(message, answer)
            return answer

    def close(self) -> None:
        """Close the connection."""
        if self.channel is not None:
            self.channel.close()
        self.channel = None

    def header(self, kind: FrameKind, number: int = 0) -> Header:
        """Return the header of a frame from this worker."""
        return control_link.header(self._launch, kind, number)

    def _attempt(self, message: StoreRequest[T], number: int) -> T:
        try:
            channel = self._connected()
            channel.send_json(self.header(FrameKind.STORE, number), message)
            while (header := channel.expect(FrameKind.VALUE, FrameKind.WAITING)).kind is FrameKind.WAITING:
                channel.json(header)  # A keepalive, while a replacement catches up.
            answer = channel.message(header, StoreAnswer)
            value = answer.value
            while answer.more:
                answer = channel.message(channel.expect(FrameKind.VALUE), StoreAnswer)
                value = [*value, *answer.value]
            return message.parse_answer(value)
        except PacelineError:
            self.close()
            raise

    def _connected(self) -> Channel:
        if self.channel is not None:
            return self.channel
        launch = self._launch
        self._opened_at = math.inf
        seconds = self._connect_timeout or (launch.return_limit if self.was_opened else launch.start_limit)
        channel = control_link.open_channel(launch, seconds, self._timeout)
        channel.introduce(self.header(FrameKind.HELLO), Hello(WORKER, "store"), self._journal.parts)
        self.channel = channel
        self.was_opened = True
        self._opened_at = time.monotonic()
        return channel
