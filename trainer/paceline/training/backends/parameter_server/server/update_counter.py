"""Count shard 0's decisions for /status, and act on non-finite gradients."""

from collections.abc import Callable, Mapping, Sequence

from paceline.training.backends.parameter_server.messages import PodWorker
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.control.plane import ControlPlane
from paceline_core.errors import NotFinite
from paceline_core.reporting.finiteness import NONFINITE
from paceline_core.updates.events import (
    Action,
    Apply,
    Postpone,
    Reject,
)


class UpdateCounter:
    """The counter of applied and rejected pushes. The thread that decides an update calls it."""

    def __init__(
        self, plane: ControlPlane, executors: Mapping[int, Executor], fail: Callable[[Exception], None]
    ) -> None:
        self._knobs = plane.launch.spec.knobs
        self._plane = plane
        self._statistics = plane.statistics
        self._membership = plane.membership
        self._executors = executors
        self._fail = fail

    def count(self, group: int, actions: Sequence[Action], arrivals: Mapping[int, float]) -> None:
        """Count an order before it is executed. `arrivals` holds when each worker's last push was complete."""
        for action in actions:
            if isinstance(action, Apply):
                self._count_applied(group, action, arrivals)
            elif isinstance(action, Postpone):
                self._count_merged(group, action.version, {action.worker: action.delay}, {action.worker: action.step})
            elif isinstance(action, Reject):
                for worker in self._workers_behind(group, action.worker):
                    self._statistics.rejected(worker, action.reason, action.delay)
                self._count_not_finite(group, {action.worker: action.step})

    def _count_applied(self, group: int, action: Apply, arrivals: Mapping[int, float]) -> None:
        delays = {push.worker: action.version - 1 - push.version for push in action.pushes}
        steps = {push.worker: push.step for push in action.pushes}
        applicable = [self._executors[group].pushes[worker].applicable for worker in delays]
        if self._knobs.local is not None:
            if not any(applicable):
                self._statistics.skipped()
            self._count_merged(group, action.version, delays, steps)
            return
        self._count_not_finite(group, steps)
        pods = {sender: self._workers_behind(group, sender) for sender in delays}
        delays = {worker: delays[sender] for sender, pod in pods.items() for worker in pod}
        if not all(applicable):
            self._statistics.skipped()
            for worker, delay in delays.items():
                self._statistics.rejected(worker, NONFINITE, delay)
            return
        times = None
        if self._knobs.measures_lag:
            # A worker that waited for others in its pod counts as having arrived that much earlier.
            times = {rank: arrivals[sender] - part.early for sender in pods for rank, part in pods[sender].items()}
        self._statistics.applied(action.version + self._versions_beside(group), delays, times)

    def _workers_behind(self, group: int, sender: int) -> dict[int, PodWorker]:
        """Return the workers whose gradients are in a pending push, by rank: those of its pod, or only the sender."""
        push = self._executors[group].pushes.get(sender)
        if push is not None and push.pod:
            return dict(enumerate(push.pod, sender))
        return {sender: PodWorker(not_finite=push.not_finite if push else None)}

    def _count_merged(self, group: int, version: int, delays: Mapping[int, int], steps: Mapping[int, int]) -> None:
        """Count local-step pushes one by one. A non-finite push is rejected without affecting the others."""
        pushes = self._executors[group].pushes
        non_finite = {worker for worker in delays if not pushes[worker].applicable}
        self._count_not_finite(group, steps)
        for worker in non_finite:
            self._statistics.rejected(worker, NONFINITE, delays[worker])
        merged = {worker: delay for worker, delay in delays.items() if worker not in non_finite}
        self._statistics.applied(version + self._versions_beside(group), merged, None)

    def _versions_beside(self, group: int) -> int:
        executors = dict(self._executors)  # Another thread may add one.
        return sum(executor.version for number, executor in executors.items() if number != group)

    def _count_not_finite(self, group: int, steps: Mapping[int, int]) -> None:
        """Record which of these steps had non-finite gradients, and quarantine workers or fail if necessary."""
        executor = self._executors[group]
        names = executor.shard.signature.trained
        reports: dict[int, tuple[int, str | None]] = {}
        for sender, step in steps.items():
            push = executor.pushes.get(sender)
            if push is not None and push.step == step and not push.found_inf:
                for worker, part in self._workers_behind(group, sender).items():
                    reports[worker] = step, None if part.not_finite is None else names[part.not_finite].name
        for worker, refusal in self._plane.judge_gradients(group, reports).items():
            self._membership.refuse(worker, self._membership.incarnation(worker), refusal)
        try:
            self._plane.check_finite()
        except NotFinite as error:
            self._fail(error)
