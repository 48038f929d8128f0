"""The running analysis of a training: the findings for its recent steps, and for all of them."""

from collections import deque
from collections.abc import Mapping, Sequence

from paceline_core.diagnosis import account, explanation, samples, what_if
from paceline_core.diagnosis.account import Account
from paceline_core.diagnosis.attribution import MIN_ROUNDS, WINDOW_SECONDS
from paceline_core.diagnosis.baseline import Baseline
from paceline_core.diagnosis.findings import Finding, FindingCause
from paceline_core.diagnosis.losses import MIN_COST, Period
from paceline_core.diagnosis.measurements import WARM_UP_STEPS, Work, WorkerFacts, reporting
from paceline_core.diagnosis.samples import Lines, Samples, Stack, WorkerSamples
from paceline_core.diagnosis.slowdowns import Slowdowns, StepGrowth
from paceline_core.diagnosis.what_if import TimeLosses

MIN_STEPS = MIN_ROUNDS - 2 * WARM_UP_STEPS  # Steps that the baseline learns before any is analyzed.
MARK_SECONDS = 2.0  # The window of recent steps advances in strides of this much training time.


class Analysis:
    """The analysis of one training. Adding a step takes time and memory in proportion to the workers.

    `facts` describes each rank, and its owner may update it. `in_lockstep` means that each step waits for all workers.
    """

    def __init__(self, facts: Sequence[WorkerFacts], in_lockstep: bool = True) -> None:
        self.whole = TimeLosses.empty(len(facts))
        self.samples = [WorkerSamples(samples.limit_for(len(facts))) for _ in facts]
        # The samples of some workers when the latest two blocks of steps began. They may be ahead of the steps.
        self._at_blocks = deque[list[Samples]]([[]], maxlen=2)
        self._earlier: Lines = {}
        self._account: tuple[object, Account | None] = None, None
        self._facts = facts
        self._in_lockstep = in_lockstep
        self._baseline = Baseline()
        self._slowdowns = Slowdowns()
        self._unanalyzed: list[tuple[int, dict[int, dict[int, Work]]]] = []
        self._marks = deque([self.whole.copy()])  # Earlier values of `whole`. The window starts at the first.

    def add(self, number: int, step: Mapping[int, Work]) -> None:
        """Add step `number`, with the work of each worker that took part."""
        stages: dict[int, dict[int, Work]] = {}
        for worker, work in step.items():
            stages.setdefault(self._facts[worker].stage, {})[worker] = work
        self._baseline.learn(stages)
        self._unanalyzed.append((number, stages))
        if self.whole.steps + len(self._unanalyzed) >= MIN_STEPS:
            for each in self._unanalyzed:
                self._analyze(*each)
            self._unanalyzed.clear()

    def recent(self) -> TimeLosses:
        """Return the losses of about the last WINDOW_SECONDS, but of at least MIN_ROUNDS steps."""
        return self.whole.since(self._marks[0])

    def recent_findings(self) -> list[Finding]:
        """Return the findings for the recent steps."""
        slowdown = self._slowdowns.current
        return self._explain(self.recent(), {slowdown.cause: slowdown} if slowdown else {}, is_recent=True)

    def overall_findings(self) -> list[Finding]:
        """Return the findings for all steps."""
        slowdowns = self._slowdowns.costing(MIN_COST * self.whole.seconds)
        return self._explain(self.whole, slowdowns, is_recent=False)

    def account(self) -> Account | None:
        """Return the account of all steps, or None before the first."""
        ranks = samples.spread_over(reporting(self._facts))
        inputs = [self.samples[rank].whole for rank in ranks], [self._facts[rank] for rank in ranks]
        if inputs != self._account[0]:  # The status is read more often than samples arrive.
            self._account = inputs, account.of(*inputs)
        return self._account[1]

    def _explain(
        self, losses: TimeLosses, slowdowns: Mapping[FindingCause, StepGrowth], is_recent: bool
    ) -> list[Finding]:
        def lines(worker: int) -> Lines:
            return self.samples[worker].lines(is_recent)

        def stacks(worker: int) -> Mapping[Stack, float]:
            return self.samples[worker].whole.stacks

        period = Period(losses, self._facts, slowdowns, lines, stacks, self._earlier, self._in_lockstep)
        return explanation.explain(period)

    def _block_ended(self, was_slow: bool) -> None:
        """Keep the lines from before a slowdown, which may have started late in the previous block."""
        if self._slowdowns.current is not None and not was_slow:
            before = self._at_blocks[0] or self._at_blocks[-1]
            self._earlier = samples.mean(each.divided_lines() for each in before)
        self._at_blocks.append([self.samples[rank].whole for rank in samples.spread_over(reporting(self._facts))])

    def _analyze(self, number: int, stages: Mapping[int, Mapping[int, Work]]) -> None:
        step = what_if.analyze(stages, self._baseline, self._in_lockstep)
        whole = self.whole
        whole.add(step)
        was_slow = self._slowdowns.current is not None
        whole.shared.update(self._slowdowns.add(number, step))
        if self._slowdowns.is_between_blocks:
            self._block_ended(was_slow)
        marks = self._marks
        if whole.seconds - marks[-1].seconds >= MARK_SECONDS:
            marks.append(whole.copy())
        while (
            len(marks) > 1
            and whole.seconds - marks[1].seconds >= WINDOW_SECONDS
            and whole.steps - marks[1].steps >= MIN_ROUNDS
        ):
            marks.popleft()
