"""The contract between the operator and a pod's entrypoint, by which a pod's processes restart while the pod stays.

Orders arrive in a file, which only somebody who may edit the pod can change. Reports go the other way, as lines of
JSON over a *link*: a TCP connection that the operator opens, and on which it first sends the pod's ID, and then the
password from `signatures.py`. A pod that has the training's key does nothing for a peer without that password. Either
side may be the newer one, so both ignore fields and lines that they do not know.

The kubelet takes up to a second to rewrite the file. So once the operator has stored an order, it also sends it over
the link, as ORDER with a signature; see `paceline_credentials/orders.py`. The file's order names the key. After a
restart of the operator, a pod therefore gets one order through the file alone, and with it the new key.

The operator may also send PROBE with another pod's IP address. The entrypoint then tries to connect to that pod's link
port, and answers with a `ProbeResult`.

The operator sends EVENTS, with each change, to the control server and to the witnesses of the training's record, if
their reports say that they take them. A pod that takes no orders has a link only for that, and for its record's state.

An order is a pod annotation, which survives the operator. Reports bypass the API server, or every pod
would need a service account token. A container restart by the kubelet would need neither, but it backs off for up to
five minutes.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from paceline_core.lifecycle.launch import PREFIX
from paceline_core.resource import LONGEST_SECONDS

FOLDER = PREFIX + "ORDERS"  # The variable that names the folder with the two files below.
ORDER_FILE = "order"
ID_FILE = "id"
ADDRESS = PREFIX + "LINK"  # The variable with the address at which the entrypoint accepts links.
SHARED_MEMORY = PREFIX + "SHARED_MEMORY"  # The variable that names a folder of shared memory that no other pod uses.
RELEASE = b"release\n"  # From the operator: the training has finished, so no restart will follow.
PROBE = b"probe "  # From the operator. An IP address follows.
EVENTS = b"events "  # From the operator. The JSON of `story.events.Events` follows.
ORDER = b"order "  # From the operator. A signature, a space and the JSON of an `Order` follow.
EVENTS_BYTES = 256 << 10
POD_ID = PREFIX + "POD_ID"  # The variable with the pod's ID, in a pod that has a link but takes no orders.
KEEPS_FAILED = PREFIX + "KEEPS_FAILED"  # Set if the operator delays RELEASE after a failure, so that the pod is kept.
DETAILS_LENGTH = 1000
# The variables that differ between attempts.
VARIABLES = tuple(
    PREFIX + name for name in ("TRAINING_ID", "ATTEMPT", "INCARNATION", "SPEC", "RESUME", "REHEARSES", "IN_PLACE")
)


class LinkMessage(BaseModel):
    """The base class of the messages between the operator and a pod's entrypoint: orders, reports and their parts."""

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    def to_text(self) -> str:
        """Return the message as one line of JSON."""
        return self.model_dump_json(exclude_defaults=True)

    @classmethod
    def parse(cls, text: str | bytes) -> Self | None:
        """Return the message in this text, or None if it is invalid."""
        try:
            return cls.model_validate_json(text)
        except ValidationError:
            return None


class OrderAction(StrEnum):
    """The action that an order requests from the entrypoint."""

    START = "start"
    STOP = "stop"


class Order(LinkMessage):
    """The operator's latest order to one pod.

    A new pod has the order to start the attempt that it was created for. A *standby* pod has the order to stop instead:
    it replaces a lost pod while the others are still stopping, and waits for the next attempt.
    """

    action: OrderAction
    attempt: int
    time: float | None = None  # When it was given, on the operator's clock. None until the pod's processes have run.
    grace: float = Field(default=0.0, ge=0, le=LONGEST_SECONDS)  # To stop: the seconds from SIGTERM to SIGKILL.
    variables: Mapping[str, str] | None = None  # To start: those of VARIABLES that the attempt sets.
    has_lost_peer: bool = False  # To stop: another pod's processes are gone, so no collective can complete.
    key: str = ""  # The public key of the operator that has given it.

    def applied_to(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the environment of the attempt that this order starts, given that of an earlier one."""
        kept = {name: value for name, value in environment.items() if name not in VARIABLES}
        return kept | {name: value for name, value in (self.variables or {}).items() if name.startswith(PREFIX)}


class Exit(LinkMessage):
    """A report that all of a pod's processes have ended, with the exit code that the entrypoint would have used."""

    code: int = Field(ge=0, le=255)
    message: str = Field(default="", max_length=4096)  # The termination message, or else the end of the output.
    was_ordered: bool = False  # They were running when the order to stop arrived.
    needs_new_pod: bool = False  # They wrote files that would make this pod start differently from the others.
    seconds_ago: float = Field(default=0.0, ge=0, le=LONGEST_SECONDS)


class RecordState(LinkMessage):
    """The state of a pod's uploads to the training's record."""

    behind_seconds: int = Field(default=0, ge=0, le=LONGEST_SECONDS)  # 0 while the uploads keep up.
    problem: str = Field(default="", max_length=DETAILS_LENGTH)


class Report(LinkMessage):
    """The state of a pod's processes: the attempt that they belong to, and their end unless they are running."""

    attempt: int
    exit: Exit | None = None
    results: str = ""  # A results_policy.Outcome.
    results_details: str = Field(default="", max_length=DETAILS_LENGTH)  # A phrase that follows the pod's name.
    record: RecordState | None = None  # None if the pod writes no record.
    takes_events: bool = False
    is_saving: bool = False  # The processes are stopping, and a save advances, so they get the whole grace period.
    revision: int = 0  # The operator of 0.6.0 sends orders over the link only to a pod that reports 1.


class ProbeResult(LinkMessage):
    """The result of a pod's attempt to connect to the machine at an address."""

    address: str = Field(max_length=64)
    answers: bool
