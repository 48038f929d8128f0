"""The messages between an idle worker's watchdog and shard 0 or the coordinator."""

from typing import Annotated, Any

import msgspec

from paceline.control.stalls import stacks
from paceline.control.stalls.stacks import Stacks
from paceline.transport.messages import Message, parse
from paceline_core.errors import ProtocolError

MAX_NUMBER = 2**53
MAX_GROUPS = 256
GroupKey = Annotated[str, msgspec.Meta(max_length=200)]
Issued = Annotated[int, msgspec.Meta(ge=0, le=MAX_NUMBER)]
Duration = Annotated[float, msgspec.Meta(ge=0, le=MAX_NUMBER)]


class IdleReport(Message, frozen=True, omit_defaults=False):
    """One worker's state, with durations on its own clock."""

    seconds: Duration  # Since it last changed its phase or issued a collective.
    still_seconds: Duration  # Since its training thread's stack last changed.
    stacks: Stacks
    waiting: bool | None  # It waits for other processes. None means unknown.
    native: bool = False  # Its script uses torch.distributed itself, or its ring waits on a device.
    frozen: bool = False  # No Python thread runs, because a call holds the GIL or the process is stopped.
    # Issued on each of its NCCL groups, whose waits are invisible.
    collectives: Annotated[dict[GroupKey, Issued], msgspec.Meta(max_length=MAX_GROUPS)] | None = None

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> "IdleReport":
        """Parse an untrusted report, and make its stacks short and printable. Raises ProtocolError."""
        report = parse(data, cls)
        try:
            return msgspec.structs.replace(report, stacks=stacks.read(report.stacks))
        except ValueError as error:
            raise ProtocolError("bad_payload", f"malformed IdleReport: {error}") from error


class IdleAnswer(Message, frozen=True):
    """The answer to an `IdleReport`: the reason why the worker must exit, if it must."""

    exit: str | None
