"""The frame format: a fixed 60-byte header in network byte order, followed by the payload.

    magic "PACE" | version u8 | kind u8 | flags u16 | training id 16 bytes | worker u32 | incarnation u32
    | step u64 | model version u64 | bucket u32 | byte count u64

An invalid header ends the connection with a ProtocolError before any payload is read.
"""

import json
import math
import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from paceline.base import json_text
from paceline.base.transport.messages import plain
from paceline_core.errors import ProtocolError

MAGIC = b"PACE"
WIRE_VERSION = 4
LAYOUT = struct.Struct("!4sBBH16sIIQQIQ")
HEADER_BYTES = LAYOUT.size
CONTROL_LIMIT = 8 << 20  # Bytes of JSON per frame, enough for the signature of about 50,000 parameters.
ELEMENT_LIMIT = 800_000  # JSON elements per frame. Together with their text, they take less than 64 MiB.
# One non-ASCII character widens a whole Python string, so JSON with sparse Unicode escapes (fewer than one per
# ESCAPE_SHARE bytes) is limited to WIDE_LIMIT bytes.
WIDE_LIMIT = 4 << 20
ESCAPE_SHARE = 8
SNAPSHOT_LIMIT = 16 << 20  # Bytes of a worker's snapshot (KEPT). If the script's state is larger, no snapshot is kept.
REFUSED = 1  # SNAPSHOT flag: the payload is the reason why the state cannot be saved.
SUPERSEDES = 1  # KEPT flag: a replacement cannot resume from earlier snapshots.
VALUE_LIMIT = 1 << 20  # Characters of JSON in one value that workers exchange.


class FrameKind(IntEnum):
    """The type of a frame. Each comment gives the sender, the receiver and the payload."""

    HELLO = 1  # any -> server, JSON: role, channel, signature
    READY = 2  # server -> any, JSON: the connection is accepted
    INITIAL = 3  # worker -> server, bytes of one parameter bucket: worker 0's initial values, or the script's changes
    JOIN = 4  # worker -> server: everything is sent; requests admission
    PUSH = 5  # worker -> server, bytes of one gradient bucket; may be resent before COMMIT
    COMMIT = 6  # worker -> server, JSON: the push is complete
    APPLIED = 7  # server -> worker, JSON: accepted (or admitted); PARAMETERS follow
    REJECTED = 8  # server -> worker, JSON: reason; PARAMETERS follow
    PARAMETERS = 9  # server -> worker, bytes of one bucket
    STATICS = 10  # both directions, bytes: buffers and frozen parameters that changed
    REPORT = 11  # worker -> control server, JSON: step rows; `step` numbers the reports. Reply: READY
    LEAVE = 12  # worker -> control server: this worker is done. Reply: READY
    ERROR = 13  # any -> any, JSON: kind, message
    ARRIVED = 14  # server k -> server 0, JSON: a worker's push or join is complete on this shard
    ORDER = 15  # server 0 -> server k, JSON: actions to carry out
    STORE = 16  # worker -> control server, JSON: an operation on the key-value store
    VALUE = 17  # control server -> worker, JSON: the operation's result
    CLOCK = 18  # worker -> control server: requests the time. Reply: VALUE
    # coordinator -> worker: asks whether it is waiting for others. Reply: WAITING, JSON: the step that it waits in
    # server -> worker: the reply is still pending, and may take longer than the worker's own timeout
    WAITING = 19
    END = 20  # server 0 -> server k: the training is over and nothing more follows. Reply: END
    ASK_STATE = 21  # worker -> server: requests the optimizer state. Reply: STATE
    STATE = 22  # both directions, bytes of a safetensors file: one shard's optimizer state
    NORM = 23  # server k -> server 0, JSON: this shard's squared gradient norm for an update. Reply: the total
    # worker -> server 0, bytes: its resume state for the checkpoint of update `step`. Reply: READY
    # An empty payload requests the state to resume from. Reply: SNAPSHOT, or KEPT for a replacement
    SNAPSHOT = 24
    SAVED = 25  # server k -> server 0, JSON: this shard's checkpoint files are written
    # worker -> server 0, bytes: its snapshot after `step` updates of `bucket` optimizers, for a replacement.
    # An empty payload discards the worker's snapshots. Reply: READY
    KEPT = 26
    # server k -> server 0: this shard is terminating and requests a checkpoint. server 0 -> server k: it may exit
    ENDING = 27
    # server k -> server k + 1, JSON: describes an update of k's shard, or other state to replicate. The data follows
    # in further frames. Reply: READY
    REPLICA = 28
    RESCUE = 29  # server 0 -> server k, JSON: the named server is lost; save what it held
    # coordinator -> worker, before READY: a replacement coordinator requests what the lost one knew. Reply: AGAIN,
    # JSON: one part in `told`, and whether `more` follow
    AGAIN = 30
    PULL = 31  # worker -> server, bytes: ids in embedding tables, to be read as of `version`. Reply: ROWS
    ROWS = 32  # both directions, bytes: rows of embedding tables, or their gradients; worker 0's initial rows in step 0
    CHANGED_ROWS = 33  # worker -> server, bytes: piece number `bucket` of the rows that the script has changed


# These marks plus the strings count each JSON element at least once, and memory-hungry elements more than once.
MARKS = (b",", b"[", b"{", b"{", b":")
HALF_CHARACTER = re.compile(rb"\\u[dD][89a-fA-F]")  # An escaped UTF-16 surrogate. A lone one cannot be encoded.
SMALL = (1 << 16, 1000)  # (bytes, elements)
LIMITS = {  # The (bytes, elements) limits of particular control frames; the others get the defaults.
    FrameKind.JOIN: SMALL,
    FrameKind.LEAVE: SMALL,
    FrameKind.ERROR: SMALL,
    FrameKind.ARRIVED: SMALL,
    FrameKind.CLOCK: SMALL,
    FrameKind.WAITING: SMALL,
    FrameKind.END: SMALL,
    FrameKind.ASK_STATE: SMALL,
    FrameKind.NORM: SMALL,
    FrameKind.SAVED: SMALL,
    FrameKind.ENDING: SMALL,
    FrameKind.REPORT: (CONTROL_LIMIT, ELEMENT_LIMIT),
    FrameKind.STORE: (CONTROL_LIMIT, 200_000),
}
# The errors that data with the right types can still cause, such as a model signature or an index.
UNREADABLE = (LookupError, TypeError, ValueError, AttributeError, OverflowError)
BULK = {
    FrameKind.SNAPSHOT,
    FrameKind.KEPT,
    FrameKind.INITIAL,
    FrameKind.PUSH,
    FrameKind.PARAMETERS,
    FrameKind.STATICS,
    FrameKind.STATE,
    FrameKind.PULL,
    FrameKind.ROWS,
    FrameKind.CHANGED_ROWS,
}


@dataclass(frozen=True)
class Header:
    """The header of one frame. `nbytes` is the size of the payload."""

    kind: FrameKind
    training: bytes
    worker: int = 0
    incarnation: int = 0
    step: int = 0
    version: int = 0
    bucket: int = 0
    nbytes: int = 0
    flags: int = 0

    def check_size(self, limit: int) -> None:
        """Raise ProtocolError if the payload has more than `limit` bytes."""
        if self.nbytes > limit:
            raise ProtocolError("too_large", f"{self.kind.name} has {self.nbytes} bytes, at most {limit} expected")

    def pack(self) -> bytes:
        """Return the header's 60 bytes."""
        return self.pack_for(self.training, self.nbytes)

    def pack_for(self, training: bytes, nbytes: int) -> bytes:
        """Return the header's bytes with the given training ID and payload size."""
        return LAYOUT.pack(
            MAGIC,
            WIRE_VERSION,
            self.kind,
            self.flags,
            training,
            self.worker,
            self.incarnation,
            self.step,
            self.version,
            self.bucket,
            nbytes,
        )

    @classmethod
    def unpack(cls, data: bytes | memoryview) -> "Header":
        """Parse a header. Raises ProtocolError for a wrong magic, version or kind, or an oversized control frame."""
        magic, wire_version, kind, flags, training, worker, incarnation, step, version, bucket, nbytes = LAYOUT.unpack(
            data
        )
        if magic != MAGIC:
            raise ProtocolError("bad_magic", "the peer does not speak Paceline's protocol")
        if wire_version != WIRE_VERSION:
            raise ProtocolError(
                "bad_version", f"the peer speaks wire version {wire_version}, this process {WIRE_VERSION}"
            )
        try:
            kind = FrameKind(kind)
        except ValueError:
            raise ProtocolError("bad_kind", f"frame of unknown kind {kind}") from None
        most = LIMITS.get(kind, (CONTROL_LIMIT, 0))[0]
        if kind not in BULK and nbytes > most:
            raise ProtocolError("too_large", f"a {kind.name} frame of {nbytes} bytes; at most {most} are allowed")
        return cls(kind, training, worker, incarnation, step, version, bucket, nbytes, flags)


def to_json(message: object) -> bytes:
    """Encode a control frame's payload, which is a `Message`, a dataclass or a mapping of plain values.

    Non-finite numbers become strings, which `messages.parse` converts back.
    """
    value = message if isinstance(message, Mapping) else plain(message)
    try:
        text = ENCODER.encode(value)
    except ValueError:  # Non-finite numbers are rare, so the value is traversed only after encoding fails.
        text = ENCODER.encode(json_text.finite(value, replace=str))
    return text.encode()


def from_json(data: bytes | bytearray, kind: FrameKind = FrameKind.HELLO) -> dict[str, Any]:
    """Decode a control frame's payload. Raises ProtocolError if it is not a JSON object or has too many elements.

    Elements are counted before parsing, because 1 MB of empty lists takes 60 MB of memory.
    """
    most = LIMITS.get(kind, (0, ELEMENT_LIMIT))[1]
    if sum(data.count(mark) for mark in MARKS) + data.count(b'"') // 2 > most:
        raise ProtocolError("too_large", f"the {kind.name} frame has more than {most} elements")
    if len(data) > WIDE_LIMIT and 0 < data.count(b"\\u") * ESCAPE_SHARE < len(data):
        raise ProtocolError("too_large", f"a {kind.name} frame of long strings with a few non-ASCII characters")
    try:
        value = DECODER.decode(data.decode("ascii"))
        if HALF_CHARACTER.search(data):
            json.dumps(value, ensure_ascii=False).encode()
    except (ValueError, RecursionError):
        raise ProtocolError("bad_payload", "the control frame has invalid JSON or a non-finite number") from None
    if not isinstance(value, dict):
        raise ProtocolError("bad_payload", "the control frame's payload is not a JSON object")
    return value


def _finite(text: str) -> float:
    value = float(text)
    if not math.isfinite(value):
        raise ValueError(text)
    return value


ENCODER = json.JSONEncoder(separators=(",", ":"), allow_nan=False)
DECODER = json.JSONDecoder(parse_constant=_finite, parse_float=_finite)
