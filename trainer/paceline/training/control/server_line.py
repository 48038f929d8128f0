"""A worker's connection for receiving unsolicited messages from the control server."""

import logging
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from paceline.base.transport.messages import Message
from paceline.base.transport.retries import persist
from paceline_core.errors import PacelineError
from paceline_core.lifecycle.launch import ProcessSettings

M = TypeVar("M", bound=Message)
log = logging.getLogger("paceline")


class ServerLine(Generic[M]):
    """A connection to the control server that reconnects when it breaks, with a thread that receives its messages.

    Every message is of type `kind`. The thread calls `handle`, which returns the answer, or None if there is none.
    """

    def __init__(
        self, launch: ProcessSettings, name: str, kind: type[M], handle: Callable[[M], Message | None]
    ) -> None:
        self._launch = launch
        self._kind = kind
        self._handle = handle
        self._closed = False
        self._channel = persist(self._connect, self._launch.timeouts.retry)
        threading.Thread(target=self._listen, name=name, daemon=True).start()

    def close(self) -> None:
        """Stop listening."""
        self._closed = True
        self._channel.close()

    def _connect(self) -> Channel:
        return control_link.connect(self._launch, "inquiry", self._launch.start_limit)

    def _listen(self) -> None:
        while not self._closed:
            try:
                question = self._channel.header(idle=True)
                answer = self._handle(self._channel.message(question, self._kind))
                if answer is not None:
                    self._channel.send_json(control_link.header(self._launch, FrameKind.WAITING), answer)
            except (PacelineError, EOFError):
                if not self._reconnect():
                    return  # The connections that need the server will notice that it is gone.
            except Exception as error:
                log.warning("this worker has stopped listening to %s: %r", self._launch.control_server, error)
                return

    def _reconnect(self) -> bool:
        self._channel.close()
        if self._closed:
            return False
        try:
            self._channel = persist(self._connect, self._launch.timeouts.retry)
        except PacelineError:
            return False
        if self._closed:  # It was closed while connecting.
            self._channel.close()
        return True
