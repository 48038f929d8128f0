"""Control frames that survive a reconnect: they are numbered from 1, kept until acknowledged, and resent if needed.

Two peers have one stream in each direction, each on its own connection. A frame's header carries its number in `step`.
`version` carries the number of the last frame that the sender received on the opposite stream, a cumulative
acknowledgement as in TCP. On a reconnect, HELLO or READY acknowledges the connection's own stream in the same way.
"""

import threading
from collections import deque
from collections.abc import Callable

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import Message
from paceline_core.errors import PacelineError, ProtocolError


class ResumableSender:
    """The sending side of one stream. Sending never fails: frames lost with a connection are resent on the next.

    `ordinal` goes into each header. `received` returns the number of the last frame received on the opposite stream.
    Any thread may send; the threads that serve the two connections call `resume` and `acknowledged`.
    """

    def __init__(self, ordinal: int, received: Callable[[], int]) -> None:
        self._ordinal = ordinal
        self._received = received
        self._kept: deque[tuple[int, FrameKind, Message]] = deque()  # Not yet acknowledged.
        self._last = 0  # The number of the last frame.
        self._channel: Channel | None = None
        self._lock = threading.Lock()  # Frames are written one at a time, in order.

    def send(self, kind: FrameKind, value: Message) -> None:
        """Send a frame now, or over the next connection."""
        with self._lock:
            self._last += 1
            self._kept.append((self._last, kind, value))
            self._write(self._last, kind, value)

    def resume(self, channel: Channel, received: int) -> None:
        """Continue on this connection with a peer that has the frames up to `received`. Raises ProtocolError."""
        with self._lock:
            kept_from = self._last - len(self._kept)
            if not kept_from <= received <= self._last:
                raise ProtocolError(
                    "bad_step", f"the peer acknowledged {received!r} frames; expected {kept_from} to {self._last}"
                )
            self._forget(received)
            if self._channel is not None:
                self._channel.end()
            self._channel = channel
            for frame in tuple(self._kept):
                self._write(*frame)

    def acknowledged(self, received: int) -> None:
        """Drop the frames up to `received`, which the peer has. Raises ProtocolError if fewer were sent."""
        with self._lock:
            if received > self._last:
                raise ProtocolError("bad_step", f"the peer acknowledged {received} frames of {self._last}")
            self._forget(received)

    @property
    def delivered(self) -> int:
        """Return the number of frames that the peer has acknowledged."""
        with self._lock:
            return self._last - len(self._kept)

    def _forget(self, received: int) -> None:
        while self._kept and self._kept[0][0] <= received:
            self._kept.popleft()

    def _write(self, number: int, kind: FrameKind, value: Message) -> None:
        if self._channel is None:
            return
        header = Header(kind, self._channel.training, self._ordinal, step=number, version=self._received())
        try:
            self._channel.send_json(header, value)
        except PacelineError:
            self._channel.end()  # This wakes any thread that is blocked on the connection.
            self._channel = None


class ResumableReceiver:
    """The receiving side of one stream. Each frame is handled once and in order, whichever connection carries it.

    The threads of a broken connection and of its successor may both deliver frames, and take turns under `lock`.
    """

    def __init__(self) -> None:
        self.received = 0  # The number of the last frame.
        self.lock = threading.Lock()  # Held while a frame is handled.

    def take(self, header: Header, carry_out: Callable[[], None]) -> None:
        """Call `carry_out` unless the frame is a duplicate. Raises ProtocolError if an earlier frame is missing."""
        with self.lock:
            if header.step > self.received + 1:
                raise ProtocolError("bad_step", f"frame {header.step} came after {self.received}")
            if header.step == self.received + 1:
                carry_out()
                self.received = header.step
