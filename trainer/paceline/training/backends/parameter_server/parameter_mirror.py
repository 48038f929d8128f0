"""Send parameters as encoded differences from the values that the worker already has.

Both ends of a connection keep a copy of those values, and add the same decoded differences to it. Each difference is
taken from the server's exact parameters, so it includes the last rounding error and errors never accumulate. The first
reply on a connection is exact, which makes the copies equal again after a reconnect.
"""

from collections.abc import Mapping

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import Header
from paceline.training.backends.parameter_server.bucket_codec import BucketCodec
from paceline.training.model.tensor_bytes import Bytes, memory
from paceline_core.errors import ProtocolError


class ParameterMirror:
    """One end's copy of the parameters that a connection has carried, for the buckets in `codecs`."""

    def __init__(self, codecs: Mapping[int, BucketCodec]) -> None:
        self._codecs = codecs
        self._copies: dict[int, Bytes] = {}

    def encode(self, index: int, current: Bytes, is_exact: bool) -> memoryview:
        """Return the payload that brings the worker's copy of a bucket close to `current`, or exactly to it."""
        codec = self._codecs[index]
        if not is_exact and (copy := self._copies.get(index)) is not None:
            pairs = enumerate(zip(current.slices, copy.slices, strict=True))
            data = codec.encode([new - old if position in codec.encoded else new for position, (new, old) in pairs])
            if data is not None:
                codec.decode(data, copy, add=True)
                return memory(data)
        copy = self._copy(index)
        copy.raw.copy_(current.raw)
        return copy.view

    def receive(self, channel: Channel, header: Header) -> Bytes:
        """Receive a payload from `encode`, and return the bucket's new values."""
        codec = self._codecs[header.bucket]
        if header.nbytes != codec.nbytes:
            channel.into(header, self._copy(header.bucket).view)
        elif header.bucket in self._copies:
            data, view = codec.receive_buffer()
            channel.into(header, view)
            codec.decode(data, self._copies[header.bucket], add=True)
        else:
            raise ProtocolError("unexpected", f"{channel.peer} sent a difference before bucket {header.bucket} itself")
        return self._copies[header.bucket]

    def _copy(self, index: int) -> Bytes:
        if index not in self._copies:
            self._copies[index] = self._codecs[index].buffer()
        return self._copies[index]
