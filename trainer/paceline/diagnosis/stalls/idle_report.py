"""The messages between an idle worker's watchdog and shard 0 or the coordinator."""

from typing import Annotated, Any

import msgspec

from paceline.base.transport.messages import Message, parse
from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis.stalls import stacks
from paceline.diagnosis.stalls.stacks import Stacks
from paceline_core.errors import ProtocolError
from paceline_core.failures.states import Idle, Traffic

MAX_NUMBER = 2**53
Duration = Annotated[float, msgspec.Meta(ge=0, le=MAX_NUMBER)]


class IdleReport(Message, frozen=True, omit_defaults=False):
    """One worker's state, with durations on its own clock."""

    seconds: Duration  # Since it last changed its phase or issued a collective.
    still_seconds: Duration  # Since its training thread's stack last changed.
    stacks: Stacks
    waiting: bool | None  # It waits for other processes. None means unknown.
    native: bool = False  # Its script uses torch.distributed itself, or its ring waits on a device.
    frozen: bool = False  # No Python thread runs, because a call holds the GIL or the process is stopped.
    traffic: Traffic | None = None
    node: str = ""
    timeout: Duration | None = None  # That its script has given to init_process_group.

    def position(self) -> Idle:
        """Return the evidence for an explanation."""
        line, call = thread_stacks.line_and_call(self.stacks[0] if self.stacks else ())
        return Idle(self.seconds, self.waiting, line, call, self.frozen, self.traffic)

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
