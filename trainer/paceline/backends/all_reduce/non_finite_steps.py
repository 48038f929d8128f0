"""Handle ring steps with a non-finite mean gradient: each worker reports on its own gradient and awaits a decision."""

from collections.abc import Callable, Mapping

from paceline.control.key_value_store import Ask, Asker
from paceline.control.membership import PRESENCE_SECONDS, Membership
from paceline.control.reports import NAME_LENGTH
from paceline.telemetry.server import reported_rows
from paceline.telemetry.server.reported_rows import whole
from paceline.terminal.text import printable
from paceline_core.errors import NotFinite, PacelineError, WorkerQuarantined

Told = Mapping[int, tuple[int, str | None]]


class RingGradients:
    """The workers' reports on a step with a non-finite mean gradient.

    `decide` is called once all have reported. It returns the workers to quarantine, and may raise NotFinite. Steps are
    counted per optimizer group.
    """

    def __init__(
        self, membership: Membership, patience: float, decide: Callable[[int, Told], Mapping[int, WorkerQuarantined]]
    ) -> None:
        self._membership = membership
        self._patience = patience
        self._decide = decide
        # Each worker's latest report: optimizer group, step and parameter name.
        self._told: dict[int, tuple[int, int, str | None]] = {}
        # The latest decided step per optimizer group, so that a replayed step is not counted twice.
        self._decided: dict[int, int] = {}
        self._refusals: dict[tuple[int, int], PacelineError] = {}  # By worker and incarnation.

    def report(self, asker: Asker, ask: Ask) -> None:
        """Record a worker's first parameter with a non-finite gradient, or None, and wait for the decision.

        The wait ends early if a worker is gone. Raises WorkerQuarantined, NotFinite.
        """
        pair, step = self.record(asker.worker, ask)
        self._membership.wait_or_fail(lambda: self._is_over(pair, step), self._patience, asker.channel)
        if (refusal := self._refusals.get((asker.worker, asker.incarnation))) is not None:
            raise refusal

    def record(self, worker: int, ask: Ask) -> tuple[int, int]:
        """Record a worker's report without waiting, and return its optimizer group and step."""
        pair = reported_rows.pair(ask["pair"])
        step = whole(ask["step"])
        name = ask["name"]
        with self._membership.changed:
            self._told[worker] = pair, step, None if name is None else printable(str(name), NAME_LENGTH)
            for gone in self._membership.dropped:
                self._told.pop(gone, None)
            all_here = len(self._told) + len(self._membership.dropped) == self._membership.world_size
            is_complete = all_here and all(report[:2] == (pair, step) for report in self._told.values())
            if is_complete and self._told and not self._is_decided(pair, step):
                self._settle(pair, step)
            self._membership.changed.notify_all()
        return pair, step

    def _settle(self, pair: int, step: int) -> None:
        """Decide on a step that all workers have reported."""
        self._decided[pair] = step
        reports = {worker: (step, name) for worker, (_, _, name) in self._told.items()}
        try:
            for worker, refusal in self._decide(pair, reports).items():
                self._refusals[worker, self._membership.incarnation(worker)] = refusal
        except NotFinite as error:
            self._membership.fail(error)

    def _is_decided(self, pair: int, step: int) -> bool:
        return step <= self._decided.get(pair, 0)

    def _is_over(self, pair: int, step: int) -> bool:
        """Return True if the wait is over. A missing worker ends it too: the ring breaks and repeats this step."""
        membership = self._membership
        return self._is_decided(pair, step) or bool(membership.presence(PRESENCE_SECONDS)[1] - membership.dropped)
