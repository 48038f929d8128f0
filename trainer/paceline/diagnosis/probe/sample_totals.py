"""Sum a worker's samples by line and by stack, in the control client's thread."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from paceline.diagnosis._torch.code_sites import MAX_SITES, Loop, Site
from paceline.diagnosis.probe import stack_rules
from paceline.diagnosis.probe.collector_pauses import Pause
from paceline.diagnosis.probe.loader_samples import LoaderState
from paceline.diagnosis.probe.phase_clock import Step
from paceline.diagnosis.probe.stack_rules import StackReading
from paceline.diagnosis.probe.stack_sampler import Sample
from paceline.diagnosis.records.reported_step import LINK
from paceline_core.backports import bisect_left, bisect_right
from paceline_core.diagnosis.measurements import Phase, Work
from paceline_core.diagnosis.samples import COMPUTING, PARTS, Activity, CodeLine, Samples, Stack, StepPart, summed

MIN_SAMPLES = 8  # Of a line or loop, before it can be called a Python loop.
# The interpreter's shares of the time above which Python limits a line, and a loop.
PYTHON_LINE = 0.6
PYTHON_LOOP = 0.25
OPERATOR_LOOP = 0.12  # The same for a loop that calls operators itself. Even a tiny one mostly runs without the GIL.
PHASES = {"data": Phase.DATA, "backward": Phase.BACKWARD, "apply": Phase.UPDATE, "checkpoint": Phase.BETWEEN}
LOADER_STATES = {LoaderState.STARTING: Activity.STARTING_LOADER, LoaderState.REFILLING: Activity.IDLE_LOADER}
LOADING = (Activity.FETCHING, Activity.AWAITING_LOADER, Activity.IDLE_LOADER)
# An evaluation's time has these causes of its own.
NOT_EVALUATION = (Activity.STARTING_LOADER, Activity.COMPILING, Activity.WRITING, Activity.PACELINE)


class SampleTotals:
    """An accumulator of one worker's stack samples since the last report.

    It also keeps statistics over all samples, to classify lines and loops.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._seen = Counter[object]()
        self._ran_python = Counter[object]()
        self._training_loops = set[Loop]()
        self._pending: list[tuple[Sample, StackReading, Phase]] = []
        self._steps = 0
        self._phases: dict[Phase, float] = {}
        self._is_on_device = False

    def add(
        self,
        queued: Step,
        work: Work,
        samples: Sequence[Sample],
        pauses: Sequence[Pause],
        waits: Mapping[tuple[Site, ...], float],
    ) -> None:
        """Add a step's samples. `queued` has the host's times, and `waits` the seconds that each stack waited."""
        self._steps += 1
        self._phases = summed(self._phases, work.phases())
        self._is_on_device = queued.device is not None
        first_forward = next((start for phase, start in queued.marks if phase == "forward"), 0.0)
        for sample in map(_with_other_streams, samples) if self._is_on_device else samples:
            reading = stack_rules.read(sample.stack, sample.has_gradients)
            phase = Phase.WAIT if reading.wait else _phase(_settled(sample, queued), first_forward, pauses)
            self._learn(reading, sample, PARTS[phase])
            if not (waits and phase is Phase.WAIT):
                self._pending.append((sample, reading, phase))
        for stack, seconds in waits.items():
            reading = stack_rules.read(stack)._replace(wait=stack_rules.wait_in(stack))
            self._pending.append((Sample(0.0, 0.0, seconds, stack, "wait"), reading, Phase.WAIT))
        if (waits or self._is_on_device) and (exchange := work.wait - sum(waits.values())) > 0:
            self._pending.append((Sample(0.0, 0.0, exchange, (), "wait"), StackReading(), Phase.WAIT))

    def take(self) -> Samples:
        """Return the sums since the last call."""
        lines = defaultdict[CodeLine, float](float)
        stacks = defaultdict[Stack, float](float)
        for sample, reading, phase in self._pending:
            activity = self._activity(sample, reading, phase)
            is_busy = sample.is_device_idle is False
            lines[CodeLine(StepPart.DEVICE if is_busy else PARTS[phase], activity, reading.location, reading.call)] += (
                sample.seconds
            )
            stacks[Stack(reading.frames, phase, activity, sample.has_gradients, is_busy)] += sample.seconds
        samples = Samples(self._steps, sum(self._phases.values()), lines, stacks, self._phases, self._is_on_device)
        self._pending = []
        self._steps = 0
        self._phases = {}
        return samples.plus(Samples(), self._limit)

    def _activity(self, sample: Sample, reading: StackReading, phase: Phase) -> Activity:
        activity = reading.wait or reading.activity
        if activity is Activity.AWAITING_LOADER:
            activity = LOADER_STATES.get(sample.loader, activity)
        # A script may leave an evaluation's loader before its end.
        is_evaluating = sample.is_evaluating and (not sample.has_gradients or activity in LOADING)
        if phase is Phase.BETWEEN and is_evaluating and activity not in NOT_EVALUATION:
            return Activity.EVALUATING
        if activity in (*COMPUTING, Activity.SCRIPT) and self._is_python_loop(reading):
            return Activity.PYTHON_LOOP
        return Activity.LAUNCHING if sample.is_device_idle and activity in COMPUTING else activity

    def _learn(self, reading: StackReading, sample: Sample, part: StepPart) -> None:
        if len(self._seen) + len(self._training_loops) > MAX_SITES:
            for table in (self._seen, self._ran_python, self._training_loops):
                table.clear()
        if reading.is_work:
            self._training_loops.update(reading.loops)
        if part in (StepPart.STEP, StepPart.BETWEEN) and reading.activity in COMPUTING:
            for key in (reading.location, *reading.loops[-1:]):
                self._seen[key] += 1
                self._ran_python[key] += sample.ran_python

    def _is_python_loop(self, reading: StackReading) -> bool:
        """Return True if a sample belongs to a Python loop of tiny operators, and not to a large operator.

        The interpreter is busy in the first case, and idle in the second.
        """
        if not reading.is_users or reading.calls_module:
            return False
        if self._python_share(reading.location) >= PYTHON_LINE:
            return True
        inner = [loop for loop in reading.loops[-1:] if loop not in self._training_loops]
        least = OPERATOR_LOOP if reading.is_loop_body else PYTHON_LOOP
        return any(self._python_share(loop) >= least for loop in inner)

    def _python_share(self, key: object) -> float:
        return self._ran_python[key] / self._seen[key] if self._seen[key] >= MIN_SAMPLES else 0.0


def _with_other_streams(sample: Sample) -> Sample:
    """Return the sample with the device marked busy if the host is synchronizing with it.

    The sampler queries only the training's stream, and so misses work in other streams.
    """
    return sample._replace(is_device_idle=False) if stack_rules.awaits_device(sample.stack) else sample


def _settled(sample: Sample, step: Step) -> Sample:
    """Correct a sample's phase, which can be outdated because some phases are marked only after they have begun."""
    marked, _ = step.marks[max(0, bisect_right(step.marks, sample.taken, key=lambda mark: mark[1]) - 1)]
    is_outdated = sample.phase in LINK or (sample.phase, marked) == ("backward", "other")
    return sample._replace(phase=marked) if is_outdated else sample


def _phase(sample: Sample, first_forward: float, pauses: Sequence[Pause]) -> Phase:
    if sample.phase == "wait" or sample.phase in LINK:
        return Phase.WAIT if sample.phase == "wait" else Phase.LINK
    index = bisect_left(pauses, sample.due, key=lambda pause: pause[1])
    if index < len(pauses) and pauses[index][0] <= sample.due:
        return Phase.COLLECTION
    return PHASES.get(sample.phase, Phase.BETWEEN if sample.taken < first_forward else Phase.FORWARD)
