"""The requests that workers send to the key-value store, and their answers.

`Request[T]` is answered with a value of type T. The store itself answers the first two groups below. The server that
hosts it supplies the operations for the rest.
"""

from typing import Annotated, Any, Generic, TypeVar, get_args

import msgspec

from paceline.base.transport.frames import VALUE_LIMIT
from paceline.base.transport.messages import PROBLEM_LENGTH, Count, Group, Message, parse
from paceline.training.checkpoint.part_report import PartReport
from paceline_core.errors import ProtocolError

T = TypeVar("T")
KEY_LIMIT = 1024  # Maximum characters in a key.
Seconds = Annotated[float, msgspec.Meta(ge=0)]
Value = Annotated[str, msgspec.Meta(max_length=VALUE_LIMIT)]


class StoreRequest(Message, Generic[T], frozen=True, tag_field="op"):
    """A request to the store."""

    def parse_answer(self, value: object) -> T:
        """Return the answer as the type that this request declares. Raises ProtocolError."""
        answer: T = parse(value, get_args(type(self).__dict__["__orig_bases__"][0])[0])
        return answer


class StoreAnswer(Message, frozen=True):
    """One frame of an answer. If `more` is True, the value is a list that continues in the next frame."""

    value: Any
    more: bool = False


# The operations of a torch.distributed store.


class SetKey(StoreRequest[None], frozen=True, tag="set"):
    """A request to set a key."""

    key: str
    value: bytes


class GetKeys(StoreRequest[list[bytes]], frozen=True, tag="get"):
    """A request to wait for keys. The answer has the values of as many of the first keys as fit into a frame."""

    keys: list[str]
    timeout: Seconds | None = None


class WaitForKeys(StoreRequest[None], frozen=True, tag="wait"):
    """A request to wait until all keys are set."""

    keys: list[str]
    timeout: Seconds | None = None


class CheckKeys(StoreRequest[bool], frozen=True, tag="check"):
    """A request to check keys without waiting. The answer is True if all are set."""

    keys: list[str]


class AddToKey(StoreRequest[int], frozen=True, tag="add"):
    """A request to add to a counter. The answer is the counter's new value."""

    key: str
    amount: int


class CompareAndSet(StoreRequest[bytes], frozen=True, tag="compare_set"):
    """A request to set a key if it has the expected value. The answer is the resulting value."""

    key: str
    expected: bytes
    desired: bytes


class DeleteKey(StoreRequest[bool], frozen=True, tag="delete"):
    """A request to remove a key. The answer is True if the key existed."""

    key: str


class CountKeys(StoreRequest[int], frozen=True, tag="count"):
    """A request for the number of keys."""


# Values on which the workers must agree.


class FirstValue(StoreRequest[str], frozen=True, tag="first"):
    """A request for the first value that worker 0 sent under a name."""

    name: str
    value: Value
    waits_for: str = ""  # The call in which worker 0 sends it, for an error message.


class CompareText(StoreRequest[int | None], frozen=True, tag="agree"):
    """A request to compare a text with the other workers' texts of the same name, without waiting for them.

    The answer is a worker whose text differs, if there is one.
    """

    name: str
    text: str


# Collectives, and what a worker declares about itself.


class Gather(StoreRequest[list[str]], frozen=True, tag="gather"):
    """A request to gather one value from every worker. The answer lists the values in rank order."""

    call: int  # Counted from 1 in each process.
    function: str = msgspec.field(name="what")  # The function that the script called.
    value: Value
    position: Annotated[str, msgspec.Meta(max_length=KEY_LIMIT)] = msgspec.field(name="place")  # In the script.
    in_steps: bool  # The call is made during an epoch's steps, not between epochs.
    is_early: bool  # The script has not reached its resume point yet.
    is_clear: bool  # Another process would give this position the same name.


class LeaveStore(StoreRequest[None], frozen=True, tag="leave"):
    """A request to mark a worker as finished, if its script has used the store but never distributed a model."""


class GpuUnused(StoreRequest[None], frozen=True, tag="gpu_unused"):
    """A notice that this worker trains on the CPU, although it was given a GPU."""


class Irreplaceable(StoreRequest[None], frozen=True, tag="irreplaceable"):
    """A notice that the loss of this worker must restart the whole training."""

    reason: str = ""


# Checkpoints.


class CheckpointState(Message, frozen=True):
    """The answer to `AwaitCheckpoint`."""

    over: bool  # No checkpoint is left to wait for.
    saved: int  # The step of the newest complete one, or 0.


class AwaitCheckpoint(StoreRequest[CheckpointState], frozen=True, tag="ending"):
    """A request for the state of the checkpoint for which this worker has sent its snapshot.

    With step 0 and `ends` set, it requests a new checkpoint.
    """

    step: int
    ends: bool  # The worker is terminating.


class AfterStep(Message, frozen=True):
    """The coordinator's instructions to all workers after a step."""

    save: bool
    ask_after: int  # The step after which to ask again.
    last: bool  # The training ends with the checkpoint.
    meet: bool  # A worker is waiting to join, so the ring is rebuilt.


class StepEnded(StoreRequest[AfterStep], frozen=True, tag="save"):
    """A request for the coordinator's instructions after a step."""

    step: int


class PartSaved(StoreRequest[None], frozen=True, tag="saved"):
    """A report on this worker's part of a checkpoint."""

    part: PartReport


class ResumeLocation(StoreRequest[str | None], frozen=True, tag="resume"):
    """A request for the location of the checkpoint that the training resumes from."""


class AwaitRestore(StoreRequest[bool], frozen=True, tag="restored"):
    """A request to wait briefly until all workers have read their shares of an optimizer group's checkpoint.

    The answer is True if this worker can continue.
    """

    group: Group


# Forming and repairing a ring.


class Meet(StoreRequest[None], frozen=True, tag="meet"):
    """A request to wait until every worker has started.

    `native` means that the script uses torch.distributed itself.
    """

    native: bool = False


class IsReplacement(StoreRequest[bool], frozen=True, tag="takes_place"):
    """A request whose answer is True if this process replaces a lost worker."""


class RingBroken(StoreRequest[None], frozen=True, tag="broken"):
    """A report that the ring broke in a step. `too_late` means that this worker timed out."""

    step: int
    too_late: bool


class NonFiniteStep(StoreRequest[None], frozen=True, tag="gradients"):
    """A report of a step whose mean gradient is not finite. It is answered once all workers have reported."""

    group: Group = msgspec.field(name="pair")
    step: Count
    name: str | None  # The first parameter whose local gradient is not finite.


class NewRing(Message, frozen=True):
    """The answer to `Regroup`."""

    generation: int
    members: dict[int, dict[str, Any] | None]  # Each member's position.
    without: dict[int, int]  # The missing workers, each with the first incarnation to admit.
    snapshot_source: int | None = None  # The member whose snapshot this worker resumes from, if not its own.


class Regroup(StoreRequest[NewRing | None], frozen=True, tag="regroup"):
    """A request to wait for the other workers to rebuild the ring as the generation after `before`.

    The answer is None while they are still training.
    """

    before: int
    # The worker's progress, which the coordinator relays to the others. A replacement has none.
    position: dict[str, Any] | None = msgspec.field(name="told")


REQUESTS = {kind.__struct_config__.tag: kind for kind in StoreRequest.__subclasses__()}


def parse_request(payload: dict[str, Any]) -> StoreRequest[Any]:
    """Parse the payload of a STORE frame. Raises ProtocolError."""
    operation = str(payload.get("op"))
    if operation not in REQUESTS:
        raise ProtocolError("bad_payload", f"unknown operation {operation[:PROBLEM_LENGTH]!r}")
    return parse(payload, REQUESTS[operation])
