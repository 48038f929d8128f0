"""Handle ring steps with a non-finite mean gradient: each worker reports on its own gradient and awaits a decision."""

from collections.abc import Callable, Mapping

from paceline.base.terminal.text import printable
from paceline.training.control.finiteness_record import GradientReports
from paceline.training.control.key_value_store import Requester
from paceline.training.control.membership import PRESENCE_SECONDS, Membership
from paceline.training.control.messages import NAME_LENGTH
from paceline.training.control.store_requests import NonFiniteStep
from paceline_core.errors import NotFinite, PacelineError, WorkerQuarantined


class RingGradients:
    """The workers' reports on a step with a non-finite mean gradient.

    `decide` is called once all have reported. It returns the workers to quarantine, and may raise NotFinite. Steps are
    counted per optimizer group. Each store connection's thread waits in `report`, and the last one decides.
    """

    def __init__(
        self,
        membership: Membership,
        timeout: float,
        decide: Callable[[int, GradientReports], Mapping[int, WorkerQuarantined]],
    ) -> None:
        self._membership = membership
        self._timeout = timeout
        self._decide = decide
        # Each worker's latest report: optimizer group, step and parameter name.
        self._reports: dict[int, tuple[int, int, str | None]] = {}
        # The latest decided step per optimizer group, so that a replayed step is not counted twice.
        self._decided: dict[int, int] = {}
        self._refusals: dict[tuple[int, int], PacelineError] = {}  # By worker and incarnation.

    def report(self, requester: Requester, request: NonFiniteStep) -> None:
        """Record a worker's first parameter with a non-finite gradient, or None, and wait for the decision.

        The wait ends early if a worker is gone. Raises WorkerQuarantined, NotFinite.
        """
        group, step = self.record(requester.worker, request)
        self._membership.wait_or_fail(lambda: self._is_over(group, step), self._timeout, requester.channel)
        if (refusal := self._refusals.get((requester.worker, requester.incarnation))) is not None:
            raise refusal

    def record(self, worker: int, request: NonFiniteStep) -> tuple[int, int]:
        """Record a worker's report without waiting, and return its optimizer group and step."""
        group = request.group
        step = request.step
        name = request.name
        with self._membership.changed:
            self._reports[worker] = group, step, None if name is None else printable(name, NAME_LENGTH)
            for gone in self._membership.dropped:
                self._reports.pop(gone, None)
            all_here = len(self._reports) + len(self._membership.dropped) == self._membership.world_size
            is_complete = all_here and all(report[:2] == (group, step) for report in self._reports.values())
            if is_complete and self._reports and not self._is_decided(group, step):
                self._settle(group, step)
            self._membership.changed.notify_all()
        return group, step

    def _settle(self, group: int, step: int) -> None:
        """Decide on a step that all workers have reported."""
        self._decided[group] = step
        reports = {worker: (step, name) for worker, (_, _, name) in self._reports.items()}
        try:
            for worker, refusal in self._decide(group, reports).items():
                self._refusals[worker, self._membership.incarnation(worker)] = refusal
        except NotFinite as error:
            self._membership.fail(error)

    def _is_decided(self, group: int, step: int) -> bool:
        return step <= self._decided.get(group, 0)

    def _is_over(self, group: int, step: int) -> bool:
        """Return True if the wait is over. A missing worker ends it too: the ring breaks and repeats this step."""
        membership = self._membership
        return self._is_decided(group, step) or bool(membership.presence(PRESENCE_SECONDS)[1] - membership.dropped)
