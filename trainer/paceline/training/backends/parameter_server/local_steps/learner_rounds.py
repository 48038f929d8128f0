"""Make local steps in a learner: average the gradients before each step, and let the leader exchange each round."""

import json
import time
from collections.abc import Callable

from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training._torch.tensor_watcher import Changed
from paceline.training.backends.all_reduce.buffer_broadcast import Buffers
from paceline.training.backends.all_reduce.reducer import Reducer
from paceline.training.backends.parameter_server.client.exchange import Exchange, LocalRound, PendingPush
from paceline.training.backends.parameter_server.client.untrained_changes import UntrainedChanges
from paceline.training.backends.parameter_server.pod.learner import Learner

# The attributes of an Exchange that the leader broadcasts.
BROADCAST_ATTRIBUTES = (
    "number",
    "version",
    "reached",
    "local_steps",
    "save_requested",
    "save_last",
    "is_restarted_replacement",
)


class LearnerGradients:
    """One model's gradients, averaged over a learner's processes unless they are paused or replayed.

    The leader's buffers are broadcast along with them.
    """

    def __init__(self, reducer: Reducer, buffers: Buffers) -> None:
        self._reducer = reducer
        self._seen = reducer.passes
        self._buffers = buffers
        self._is_paused = False
        self.is_replaying = False

    def pause(self, is_paused: bool) -> None:
        """Start or stop accumulating gradients locally."""
        self._is_paused = is_paused
        self._reducer.pause(is_paused or self.is_replaying)

    def set_replaying(self, is_replaying: bool) -> None:
        """Set whether steps are being replayed. The gradients of replayed steps do not count."""
        if self.is_replaying and not is_replaying:
            self._reducer.forget()
        self.is_replaying = is_replaying
        self._reducer.pause(is_replaying or self._is_paused)

    def expect(self) -> None:
        """Handle the start of a backward pass."""
        self._reducer.expect()

    def settle(self) -> None:
        """Finish averaging before a step."""
        if self.is_replaying:
            return
        self._seen = self._reducer.settle(self._seen)
        if self._buffers:
            self._buffers.begin()
            self._buffers.end()


class LearnerExchange:
    """The counterpart of Exchange in every process of a learner. Only the leader has a real one.

    `make` creates it. The outcome of each exchange is broadcast, but not the parameters.
    """

    number: int
    version: int
    reached: int
    local_steps: int
    save_requested: int
    save_last: bool
    is_restarted_replacement: bool

    def __init__(self, learner: Learner, make: Callable[[], Exchange], untrained: UntrainedChanges) -> None:
        self._learner = learner
        self._own = make() if learner.is_leader else None
        self.untrained = untrained if self._own is None else self._own.untrained
        self._broadcast_result()

    def resume_after(self, number: int) -> None:
        """Continue the count of exchanges from a snapshot."""
        self.number = number
        if self._own is not None:
            self._own.resume_after(number)

    @property
    def traffic(self) -> tuple[int, int]:
        """Return the payload bytes that this process has exchanged with the servers."""
        return (0, 0) if self._own is None else self._own.traffic

    def step(self, local: LocalRound, changed: Changed) -> LastStep:
        """Exchange this round's changes with the servers, and install the result."""
        return self._broadcast_result(None if self._own is None else self._own.step(local, changed))

    def push(self, local: LocalRound) -> PendingPush:
        """Start an exchange that is weighted by the samples of all processes."""
        weight = self._learner.total(local.weight)
        if self._own is None:
            return PendingPush((), Changed([], []), time.perf_counter())
        return self._own.push(local._replace(weight=weight))

    def take(self, push: PendingPush) -> LastStep:
        """Wait for the servers' answer to a push, and install the parameters."""
        return self._broadcast_result(None if self._own is None else self._own.take(push))

    def replace_lost_worker(self, number: int, reached: int) -> None:
        """Replace a lost learner."""
        if self._own is not None:
            self._own.replace_lost_worker(number, reached)
        self._broadcast_result()

    def refetch(self) -> None:
        """Fetch parameters and buffers from the servers."""
        if self._own is not None:
            self._own.refetch()
        self._broadcast_result()

    def leave(self, changed: Changed | None = None) -> None:
        """Disconnect from the servers."""
        if self._own is not None:
            self._own.leave(changed)

    def _broadcast_result(self, last: LastStep | None = None) -> LastStep:
        own = self._own
        message = b""
        if own is not None:
            state = {name: getattr(own, name) for name in BROADCAST_ATTRIBUTES}
            message = json.dumps([state, last or LastStep(own.version, 0, True, "")]).encode()
        state, outcome = json.loads(self._learner.broadcast_bytes(message))
        for name, value in state.items():
            setattr(self, name, value)
        return LastStep(*outcome)
