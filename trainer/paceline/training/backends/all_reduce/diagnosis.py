"""Find the worker that broke a ring. Workers only know that a collective failed, so the coordinator polls them all."""

from collections.abc import Collection
from typing import Any, NamedTuple

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.training.control import divergence
from paceline.training.control.membership import Membership, worker_names
from paceline.training.control.messages import RingAnswer, RingInquiry
from paceline.training.control.worker_lines import WorkerLines
from paceline_core.errors import PeerLost
from paceline_core.lifecycle import limits
from paceline_core.lifecycle.launch import ProcessSettings

ANSWER_SECONDS = 5.0  # A worker that takes longer to answer is considered hung.
LATE_SECONDS = 1.0  # The wait for a worker to report its timeout. The others see its connections close first.


class RingProgress(NamedTuple):
    """A worker's count of completed reductions and steps, and whether it waits for the others."""

    completed: int
    waits: bool


class RingDiagnosis:
    """The coordinator's search for the worker that broke the ring, with a diagnostic connection to each worker.

    When the first worker reports a broken ring, the others are asked whether they are waiting too. A worker that
    neither reports nor waits is the culprit. `verdict` names it once it is known.

    The connections' threads record answers. A store connection's thread waits for them in `broken`, and the main
    thread in `blocked_by`.
    """

    def __init__(self, launch: ProcessSettings, membership: Membership) -> None:
        self.verdict: str | None = None
        self._membership = membership
        self._world_size = launch.world_size
        self._timeout = launch.step_limit
        self._lines = WorkerLines()
        self._answers: dict[int, int] = {}  # By worker: the step in which it waits for the others, or 0.
        self._progress: dict[int, RingProgress] = {}  # The answers to the latest call of `blocked_by`.
        self._asked = False
        self._is_late = False  # A worker has timed out.
        self._news = self._lines.news

    def serve(self, channel: Channel, hello: Header, _: dict[str, Any]) -> None:
        """Serve a worker's connection until it ends, recording its answers."""
        with self._lines.kept(hello.worker, channel):
            channel.reply(FrameKind.READY)
            while True:
                header = channel.header(idle=True)
                self._answered(hello.worker, channel.message(header, RingAnswer))

    def broken(self, worker: int, step: int, too_late: bool) -> None:
        """Handle a worker's report that the ring broke in `step`. Raises PeerLost if a culprit is found."""
        with self._news:
            self._answers[worker] = step
            self._is_late = self._is_late or too_late
            self._news.notify_all()
            already_asked = self._asked
            self._asked = True
        if not already_asked:
            self._lines.send(RingInquiry())
        with self._news:
            self._news.wait_for(lambda: self._lines.workers <= self._answers.keys(), ANSWER_SECONDS)
            self._news.wait_for(lambda: not self._hangs(step), LATE_SECONDS)
            self.verdict = self.verdict or self._name_culprits(step, self._is_late)
        if self.verdict is not None:
            raise PeerLost(self.verdict)

    def blocked_by(self, workers: set[int]) -> set[int]:
        """Ask all workers, and return those that wait in a reduction which none of `workers` has begun."""
        with self._news:
            self._progress = {}
        self._lines.send(RingInquiry(progress=True))
        with self._news:
            self._news.wait_for(lambda: self._lines.workers <= self._progress.keys(), LATE_SECONDS)
            answers = dict(self._progress)
        if not workers <= answers.keys() or any(answers[worker].waits for worker in workers):
            return set()
        furthest = max(answers[worker].completed for worker in workers)
        return {worker for worker, answer in answers.items() if answer.waits and answer.completed >= furthest}

    def announce_broken(self, workers: Collection[int], generation: int) -> None:
        """Tell `workers` that this ring generation is broken. A lost worker's connections may close late or never."""
        self._lines.send(RingInquiry(broken=generation), workers)

    def _answered(self, worker: int, answer: RingAnswer) -> None:
        with self._news:
            if answer.completed is None:
                self._answers.setdefault(worker, answer.step)
            else:
                self._progress[worker] = RingProgress(answer.completed, waits=answer.step > 0)
            self._news.notify_all()

    def _culprits(self, step: int) -> list[int]:
        """Return the workers that the others were waiting for in this step."""
        here = set(range(self._world_size)) - self._membership.dropped
        return [w for w in sorted(here) if self._answers.get(w, 0) < step]

    def _hangs(self, step: int) -> bool:
        """Return True if there are culprits and all of them are still connected."""
        culprits = set(self._culprits(step))
        return bool(culprits) and culprits <= self._lines.workers

    def _name_culprits(self, step: int, too_late: bool) -> str | None:
        """Return a message that names the culprits, or None if all were waiting, which points to the network."""
        culprits = self._culprits(step)
        if not culprits:
            return None
        names = worker_names(culprits)
        if self._membership.left.issuperset(culprits):
            text = f"{names} left before step {step}: in a ring every worker must make the same number of steps"
            return divergence.explain(text, self._membership)
        if too_late:
            return f"waited {limits.words(self._timeout)} for {names}, which did not finish step {step}"
        return f"{names} disconnected in step {step}"
