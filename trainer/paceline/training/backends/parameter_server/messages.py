"""The messages between workers and parameter servers, and between shard 0 and its followers."""

import sys
from typing import Annotated, Any

import msgspec

from paceline.base.transport.messages import Hello, Message
from paceline.training.checkpoint.storage import folder_probe
from paceline.training.control.messages import ModelHello
from paceline.training.model.embeddings import SeededTable
from paceline_core.resource import LONGEST_SECONDS

MAX_WEIGHT = 1e15  # The maximum number of samples behind one change.


class LaneHello(ModelHello, frozen=True):
    """The HELLO of one of a worker's connections for an optimizer group."""

    lane: int
    group: int = msgspec.field(name="pair")
    tables: tuple[SeededTable | None, ...] = ()  # The initial values of each table; None if worker 0 sends its rows.


class LaneReady(Message, frozen=True):
    """The answer to `LaneHello`."""

    initialised: bool = False  # The shard has its initial parameters.
    restores: bool = False  # It will compare the untrained tensors of worker 0 with those of a checkpoint.


class PodWorker(Message, frozen=True):
    """One worker's contribution to the mean gradient that its pod pushes."""

    early: Annotated[float, msgspec.Meta(ge=0, le=LONGEST_SECONDS)] = 0.0  # Seconds before the pod's last gradient.
    not_finite: int | None = None  # As in `PushEnd`.


class PushEnd(Message, frozen=True):
    """The payload of COMMIT: everything about a push except its tensors. Parameters are named by their index."""

    absent: list[int]  # The parameters that received no gradient.
    settings: list[dict[str, Any]]  # For each parameter group, including the learning rate.
    unscale: Annotated[float, msgspec.Meta(gt=0, le=sys.float_info.max)] = 1.0  # 1 / the GradScaler's scale.
    found_inf: bool = False  # A GradScaler found an infinite gradient.
    max_norm: Annotated[float, msgspec.Meta(gt=0)] | None = None  # The script's clipping limit.
    not_finite: int | None = None  # The first with a non-finite gradient. Tables are numbered after the parameters.
    changed: tuple[int, ...] = ()  # The parameters that the script may have changed since the last reply.
    certain: tuple[int, ...] = ()  # Those that it has certainly changed.
    changed_tables: tuple[int, ...] = ()  # The tables that it has changed. Only the lowest worker sends their rows.
    has_state: bool = msgspec.field(default=False, name="state")  # The script has loaded an optimizer state.
    touched: tuple[int, ...] = ()  # The untrained tensors that changed on a worker other than the lowest.
    late: bool = False  # The gradient was not sent, because it could only be rejected.
    final: bool = False  # It holds only changes that the script made after its last step.
    pod: tuple[PodWorker, ...] = ()  # With `reduceInPod`, the workers behind the push, in rank order.
    # With local steps:
    weight: Annotated[float, msgspec.Meta(gt=0, le=MAX_WEIGHT)] = 1.0  # Its relative weight in the mean.
    local: Annotated[int, msgspec.Meta(ge=0)] = 0  # The number of steps in it.
    partial: bool = False  # It was requested before the worker had made all its steps.
    last: bool = False  # The script makes no more steps.


class PushOutcome(Message, frozen=True):
    """The payload of APPLIED and REJECTED."""

    delay: int = 0  # The gradient's staleness, in updates.
    reason: str = ""  # Why it was rejected.
    lowest: int = 0  # The lowest active rank.
    ignored: bool = False  # The script's changes to parameters were not applied.
    save: int = 0  # The checkpoint for which the worker must send its snapshot, or 0.
    last: bool = False  # The training ends with that checkpoint.
    reached: int = 0  # For a replacement, the lost worker's last applied step.
    local: int = 0  # When replaying a recorded run, the number of local steps in the next round.
    watched: frozenset[int] = frozenset()  # On joining, the parameters that scripts have changed between steps.
    update_seconds: float = 0.0  # How long this shard took for its latest complete update.


class VersionNotice(Message, frozen=True):
    """An unsolicited notice from shard 0 that a worker's gradient is stale, or that its local steps are needed."""

    group: int = msgspec.field(name="pair")
    version: int


class OrdersHello(Hello, frozen=True):
    """The HELLO of a follower's `orders` connection, with the number of the last frame that it has received."""

    received: int


class OrdersReady(Message, frozen=True):
    """The answer to `OrdersHello`."""

    # Every shard must resume from the checkpoint of this step, and find the probe in the checkpoint folder.
    start_step: int = msgspec.field(default=0, name="begins_at")
    probe: str | None = msgspec.field(default=None, name=folder_probe.KEY)


class ArrivalsReady(Message, frozen=True):
    """The answer to the HELLO of an `arrivals` connection: the number of the last frame that shard 0 has received."""

    received: int


class OrderedEvent(Message, frozen=True, omit_defaults=False):
    """An event of the state machine and, in an ORDER, the actions that it caused. Each has its class in `type`."""

    group: int = msgspec.field(name="pair")
    event: dict[str, Any]
    actions: tuple[dict[str, Any], ...] = ()


class SquaredNorm(Message, frozen=True):
    """One shard's part of a sum, or the total. `squares` is hexadecimal text, which keeps every bit, even of a NaN."""

    group: int = msgspec.field(name="pair")
    version: int
    kind: str = msgspec.field(name="of")
    squares: str


class ServerLost(Message, frozen=True):
    """The payload of RESCUE, which tells a follower that a server is lost."""

    lost: int
