"""The inputs (events) and outputs (actions) of the parameter server's state machine."""

from dataclasses import dataclass, field

GONE = "incarnation"  # The reason for rejecting a push from a process that is not a current member.
# A special call number: the worker has been silent so long that the others continue without it until it pushes.
SILENT = 0


@dataclass(frozen=True)
class Joined:
    """The event that a worker is ready to join or, if `step` is its last step, requests the latest parameters."""

    worker: int
    incarnation: int
    step: int = 0


@dataclass(frozen=True)
class Left:
    """The event that a worker has left or was lost. If `is_final` is True, this incarnation cannot come back."""

    worker: int
    incarnation: int
    is_final: bool = False


@dataclass(frozen=True)
class Gathers:
    """The event that a worker has entered collective call number `call`.

    It makes no step until all others have contributed.

    If `call` is SILENT, the worker has instead stopped pushing.
    """

    worker: int
    incarnation: int
    call: int


@dataclass(frozen=True)
class Gathered:
    """The event that all workers have contributed to this collective call."""

    call: int


@dataclass(frozen=True)
class WorkerStep:
    """The step of a worker's incarnation that an event or action is about."""

    worker: int
    incarnation: int
    step: int


@dataclass(frozen=True)
class Pushed(WorkerStep):
    """The event that a worker's gradient for `step`, computed from the parameters of `version`, has arrived completely.

    With local steps, the push is the change over `local` steps. `partial` means that it was requested before the worker
    had made all its steps, and `last` that the script makes no more. `late` means that the worker knew that the push
    would be rejected, and did not send its data.
    """

    version: int
    local: int = 0
    partial: bool = False
    last: bool = field(default=False, compare=False)  # May differ when a push is resent or replayed.
    late: bool = False


@dataclass(frozen=True)
class Wanted:
    """The event that an update is needed soon, as for a checkpoint, however few local steps the workers have made."""


@dataclass(frozen=True)
class Elapsed:
    """The event that the grace period for the changes that were requested at `version` has ended."""

    version: int


@dataclass(frozen=True)
class Admit:
    """An action that admits a worker with the parameters of `version`."""

    worker: int
    incarnation: int
    version: int
    lowest: int = 0  # The member whose buffers, and whose script's changes, are authoritative.
    step: int = 0  # The last decided step of the worker that this one replaces.


@dataclass(frozen=True)
class Refresh(WorkerStep):
    """An action that sends the parameters of `version` to a member that requested them after `step`."""

    version: int
    lowest: int = 0  # See `Admit.lowest`.


@dataclass(frozen=True)
class Apply:
    """An action that applies the mean of these gradients, in worker order, to produce `version`."""

    version: int
    pushes: tuple[Pushed, ...]
    factor: float
    lowest: int = 0  # See `Admit.lowest`.


@dataclass(frozen=True)
class Reply(WorkerStep):
    """An action that answers an applied push with the parameters of `version`."""

    version: int
    delay: int


@dataclass(frozen=True)
class Reject(WorkerStep):
    """An action that answers a rejected push with the reason and the parameters of `version`."""

    reason: str
    version: int
    delay: int
    lowest: int = 0  # See `Admit.lowest`.


@dataclass(frozen=True)
class Postpone(WorkerStep):
    """An action that keeps a late push for the next update, and answers with the parameters of `version`."""

    version: int
    delay: int


@dataclass(frozen=True)
class RequestChanges:
    """An action that requests all workers' local changes since `version`. Elapsed follows after a grace period.

    `saves` means that a checkpoint follows, which would lack the steps of any worker that is late.
    """

    version: int
    saves: bool = False


@dataclass(frozen=True)
class Repeat(WorkerStep):
    """An action that answers a resent, already decided push in the same way as before."""


@dataclass(frozen=True)
class Save:
    """An action that checkpoints the current state. `step` counts the updates of all optimizer groups.

    The state machine never emits this action. Shard 0 inserts it into the action order of each of the `pairs` optimizer
    groups, so that all shards save the same state. If `asks` is True, each worker's next reply requests its resume
    state. If `last` is True, processes are terminating, and workers make no further step.
    """

    step: int
    pairs: int
    asks: bool
    last: bool = False


Event = Joined | Left | Gathers | Gathered | Pushed | Wanted | Elapsed
Action = Admit | Refresh | Apply | Reply | Reject | Postpone | RequestChanges | Repeat | Save
