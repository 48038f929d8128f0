"""A worker's connection on which shard 0, or the coordinator, speaks first."""

import logging
import threading
from collections.abc import Callable, Mapping
from typing import Any

from paceline.transport import endpoint
from paceline.transport.channel import Channel
from paceline.transport.frames import FrameKind, Header
from paceline.transport.retries import persist
from paceline_core.errors import PacelineError
from paceline_core.launch import Launch

log = logging.getLogger("paceline")


class ServerLine:
    """The connection, made anew where it breaks, and a thread named `name` that hears what is said on it.

    `hear` gives the answer; None: there is none.
    """

    def __init__(self, launch: Launch, name: str, hear: Callable[[Mapping[str, Any]], dict[str, Any] | None]) -> None:
        self._launch, self._name, self._hear, self._closed = launch, name, hear, False
        self._channel = persist(self._connect, self._launch.timeouts.retry)
        threading.Thread(target=self._listen, name=name, daemon=True).start()

    def close(self) -> None:
        """Hear no more."""
        self._closed = True
        self._channel.close()

    def _connect(self) -> Channel:
        launch, limit = self._launch, self._launch.start_limit
        training = bytes.fromhex(launch.training_id)
        channel = endpoint.connect(
            launch.servers[0], training, launch.first_server, launch.tls, limit, limit, launch.spec.coordinator_returns
        )
        channel.introduce(self._header(FrameKind.HELLO), {"role": "worker", "channel": "inquiry"})
        return channel

    def _listen(self) -> None:
        while not self._closed:
            try:
                question = self._channel.header(idle=True)
                answer = self._hear(self._channel.json(question))
                if answer is not None:
                    self._channel.send_json(self._header(FrameKind.WAITING), answer)
            except (PacelineError, EOFError):
                if not self._connected_anew():
                    return  # whoever needs the other end will notice that it is gone
            except Exception as error:
                log.warning("this worker hears no more what it is asked by %s: %r", self._launch.first_server, error)
                return

    def _connected_anew(self) -> bool:
        self._channel.close()
        if self._closed:
            return False
        try:
            self._channel = persist(self._connect, self._launch.timeouts.retry)
        except PacelineError:
            return False
        if self._closed:  # meanwhile
            self._channel.close()
        return True

    def _header(self, kind: FrameKind) -> Header:
        training = bytes.fromhex(self._launch.training_id)
        return Header(kind, training, self._launch.ordinal, self._launch.incarnation)
