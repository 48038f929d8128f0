"""Sum a worker's samples by line and by stack, in the control client's thread."""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence

from paceline._torch.code_sites import MAX_SITES, Loop
from paceline.telemetry.reported_step import LINK
from paceline.telemetry.worker import stack_rules
from paceline.telemetry.worker.collector_pauses import Pause
from paceline.telemetry.worker.phase_clock import Step
from paceline.telemetry.worker.stack_rules import Reading
from paceline.telemetry.worker.stack_sampler import Sample
from paceline_core.diagnosis.samples import COMPUTING, Activity, Line, Part, Samples, Stack

MIN_SAMPLES = 8  # Of a line or loop, before it can be called a Python loop.
# The interpreter's shares of the time above which Python limits a line, and a loop.
PYTHON_LINE = 0.6
PYTHON_LOOP = 0.25
OPERATOR_LOOP = 0.12  # The same for a loop that calls operators itself. Even a tiny one mostly runs without the GIL.
KEEPS_UP = 0.1  # A device keeps up with the host if it ends a phase this little later, as a share of the phase.


class SampleTotals:
    """The samples that have not been reported yet, and what all samples so far say about each line and loop."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._seen = Counter[object]()
        self._ran_python = Counter[object]()
        self._training_loops = set[Loop]()
        self._pending: list[tuple[Sample, Reading, Part, bool]] = []
        self._steps = 0
        self._seconds = 0.0

    def add(self, queued: Step, ran: Step, samples: Sequence[Sample], pauses: Sequence[Pause]) -> None:
        """Add a step, with the times at which the host `queued` it and those at which the device `ran` it."""
        self._steps += 1
        self._seconds += queued.wall
        if not samples:
            return
        first_forward = next((start for phase, start in queued.marks if phase == "forward"), 0.0)
        device = None if ran is queued else DeviceLag(queued, ran)
        for sample in (sample for sample in samples if sample.stack):
            part = _part(sample, first_forward, pauses)
            reading = stack_rules.read(sample.stack, part is Part.BETWEEN, sample.has_evaluated)
            if reading.is_waiting or (device and device.is_behind(sample.due)):
                part = Part.WAIT
            self._learn(reading, sample, part)
            self._pending.append((sample, reading, part, device is None or device.keeps_up(sample.due)))

    def take(self) -> Samples:
        """Return the sums since the last call."""
        lines = defaultdict[Line, float](float)
        stacks = defaultdict[Stack, float](float)
        for sample, reading, part, keeps_up in self._pending:
            activity = reading.activity
            if activity is Activity.AWAITING_LOADER and sample.is_loader_new:
                activity = Activity.STARTING_LOADER
            elif keeps_up and activity in (*COMPUTING, Activity.SCRIPT) and self._is_python_loop(reading):
                activity = Activity.PYTHON_LOOP
            lines[Line(part, activity, reading.location, reading.call)] += sample.seconds
            stacks[reading.frames] += sample.seconds
        samples = Samples(self._steps, self._seconds, lines, stacks).plus(Samples(), self._limit)
        self._pending = []
        self._steps = 0
        self._seconds = 0.0
        return samples

    def _learn(self, reading: Reading, sample: Sample, part: Part) -> None:
        if len(self._seen) + len(self._training_loops) > MAX_SITES:
            for table in (self._seen, self._ran_python, self._training_loops):
                table.clear()
        if reading.is_training:
            self._training_loops.update(reading.loops)
        if part in (Part.STEP, Part.BETWEEN) and reading.activity in COMPUTING:
            for key in (reading.location, *reading.loops[-1:]):
                self._seen[key] += 1
                self._ran_python[key] += sample.ran_python

    def _is_python_loop(self, reading: Reading) -> bool:
        """Tell tiny operators from large ones, during which the interpreter is idle."""
        if reading.is_update:
            return False
        if not reading.calls_module and self._python_share(reading.location) >= PYTHON_LINE:
            return True
        inner = [loop for loop in reading.loops[-1:] if loop not in self._training_loops]
        least = OPERATOR_LOOP if reading.is_loop_body and not reading.calls_module else PYTHON_LOOP
        return any(self._python_share(loop) >= least for loop in inner)

    def _python_share(self, key: object) -> float:
        return self._ran_python[key] / self._seen[key] if self._seen[key] >= MIN_SAMPLES else 0.0


class DeviceLag:
    """A device's lag behind the host in one step. Host time costs nothing while the device has work."""

    def __init__(self, queued: Step, ran: Step) -> None:
        # The device has waits of its own among its marks.
        self._queued, self._ran = (
            [*(start for phase, start in step.marks if phase != "wait"), step.end] for step in (queued, ran)
        )

    def is_behind(self, moment: float) -> bool:
        """Return True if the device had not yet reached the phase that the host was in."""
        return moment < self._ran[self._index(moment)]

    def keeps_up(self, moment: float) -> bool:
        """Return True if the device finished that phase's operators about as fast as the host queued them."""
        index = self._index(moment)
        start, end = self._queued[index : index + 2]
        return self._ran[index + 1] - end <= KEEPS_UP * (end - start)

    def _index(self, moment: float) -> int:
        return bisect_right(self._queued, moment, 1, len(self._queued) - 1) - 1


def _part(sample: Sample, first_forward: float, pauses: Sequence[Pause]) -> Part:
    if sample.phase == "wait" or sample.phase in LINK:
        return Part.WAIT
    index = bisect_left(pauses, sample.due, key=lambda pause: pause[1])
    if index < len(pauses) and pauses[index][0] <= sample.due:
        return Part.COLLECTION
    if sample.phase == "data":
        return Part.DATA
    return Part.BETWEEN if sample.taken < first_forward or sample.phase == "checkpoint" else Part.STEP
