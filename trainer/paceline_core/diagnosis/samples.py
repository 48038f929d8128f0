"""The sampled stacks of the workers, summed by line of code within a bounded amount of memory."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate, islice
from typing import NamedTuple, TypeVar

from paceline_core.backports import StrEnum, zip
from paceline_core.diagnosis.attribution import MIN_ROUNDS, WINDOW_SECONDS
from paceline_core.diagnosis.findings import FindingCause, SourceLocation
from paceline_core.diagnosis.measurements import Phase, Work

MAX_DEPTH = 64  # Frames of a stack.
MODEL = "torch.Module.__call__"  # The frame at which a stack enters a model.
# The most and the fewest lines or stacks that are kept for one worker, and the budget of all workers together.
MAX_ENTRIES = 400
MIN_ENTRIES = 12
ALL_ENTRIES = 100_000
PEERS = 16  # This many workers stand for any larger group.
RARE = 0.1  # A line is new if others, or earlier steps, spend less than this share of its time on it.
ROUNDING_SECONDS = 1e-6
MAX_STRETCH = 4  # Stacks stand for at most this multiple of their sampled time, so a stray one cannot claim a phase.
K = TypeVar("K")


class StepPart(StrEnum):
    """The part of a step in which a sample was taken."""

    DATA = "data"
    BETWEEN = "between"
    STEP = "step"
    COLLECTION = "collection"
    WAIT = "wait"  # For other processes.
    DEVICE = "device"  # The device had work, so the host's time cost nothing.


class Activity(StrEnum):
    """The kind of work that a sampled stack shows."""

    OPERATOR = "operator"  # Of torch, in the model, the loss, the update or the script.
    MODEL_CALL = "model_call"  # Any other native or blocking call inside the model.
    SCRIPT = "script"
    PYTHON_LOOP = "python_loop"  # The interpreter takes about as long as the operators that it calls, or longer.
    ANOMALY_DETECTION = "anomaly_detection"
    COMPILING = "compiling"
    FETCHING = "fetching"  # A DataLoader without processes loads a batch.
    AWAITING_LOADER = "awaiting_loader"
    STARTING_LOADER = "starting_loader"
    IDLE_LOADER = "idle_loader"  # It hands a finished batch over, or begins an epoch.
    EVALUATING = "evaluating"  # A pass over a loader without gradients.
    WRITING = "writing"  # Saving or logging.
    LAUNCHING = "launching"  # An operator or a model call, for which the device waits.
    COLLECTIVE = "collective"  # The script's own.
    SHARDS = "shards"  # A collective of a sharded model.
    STREAM = "stream"  # The device waits for another of the script's streams, which may compute, copy or communicate.
    PACELINE = "paceline"


COMPUTING = (Activity.OPERATOR, Activity.MODEL_CALL)
USERS = frozenset(Activity) - {Activity.PACELINE}
PARTS = dict.fromkeys(Phase, StepPart.STEP) | {
    Phase.DATA: StepPart.DATA,
    Phase.BETWEEN: StepPart.BETWEEN,
    Phase.COLLECTION: StepPart.COLLECTION,
    Phase.LINK: StepPart.WAIT,
    Phase.WAIT: StepPart.WAIT,
}
SAMPLED_PARTS = {
    FindingCause.DATA: StepPart.DATA,
    FindingCause.BETWEEN_STEPS: StepPart.BETWEEN,
    FindingCause.GARBAGE_COLLECTION: StepPart.COLLECTION,
}


class CodeLine(NamedTuple):
    """A line of code, and the library function under it. Lines that are too rare to keep have no location."""

    part: StepPart
    activity: Activity
    location: SourceLocation | None = None
    call: str = ""


Lines = Mapping[CodeLine, float]  # Seconds.
Frames = tuple[str, ...]  # Outermost first.


class Stack(NamedTuple):
    """A stack, and the state of the worker when it was sampled."""

    frames: Frames
    phase: Phase = Phase.FORWARD
    activity: Activity = Activity.OPERATOR
    has_gradients: bool = True
    is_device_busy: bool = False


class Samples(NamedTuple):
    """The sampled lines and stacks of some steps of one worker, with their total time and its measured phases."""

    steps: int = 0
    seconds: float = 0.0
    lines: Mapping[CodeLine, float] = {}
    stacks: Mapping[Stack, float] = {}
    phases: Mapping[Phase, float] = {}  # Earlier releases report none.
    is_on_device: bool = False  # The phases are the device's, while the samples are the host's.

    def plus(self, other: Samples, limit: int) -> Samples:
        """Return the sum of two sets of samples. Beyond about `limit` lines or stacks, small entries are merged."""
        return Samples(
            self.steps + other.steps,
            self.seconds + other.seconds,
            _bounded(summed(self.lines, other.lines), limit, lambda line, _: CodeLine(line.part, line.activity)),
            _bounded(summed(self.stacks, other.stacks), limit, _known_caller),
            summed(self.phases, other.phases),
            self.is_on_device or other.is_on_device,
        )

    def divided_lines(self) -> Lines:
        """Return each line's seconds per step, by dividing each measured part of the step in proportion to the samples.

        On a device, the lines get only the time for which they were sampled, and are not scaled up to the whole part.
        """
        if not (self.steps and self.phases):
            return _scaled(self.lines, self.seconds / self.steps if self.steps else 0.0)
        divided: dict[CodeLine, float] = {}
        for part in StepPart:
            own = select(self.lines, [part])
            seconds = sum(seconds for phase, seconds in self.phases.items() if PARTS[phase] is part)
            if self.is_on_device:
                seconds = min(sum(own.values()), self.seconds if part is StepPart.DEVICE else seconds)
            divided |= _scaled(own, seconds / self.steps)
        return divided

    def divided_stacks(self) -> dict[Stack, float]:
        """Return each stack's seconds per step, by dividing each measured phase in proportion to the samples.

        While a device is busy, the host's stack does not show what it runs. That time goes to the stacks inside the
        model, or else to an empty stack.
        """
        if not (self.steps and self.phases):
            return _scaled(self.stacks, self.seconds / self.steps if self.steps else 0.0)
        divided: dict[Stack, float] = {}
        for phase, seconds in self.phases.items():
            own = {stack: weight for stack, weight in self.stacks.items() if stack.phase is phase and weight > 0}
            of_host = {stack: weight for stack, weight in own.items() if not stack.is_device_busy}
            host = min(seconds, sum(of_host.values()) * (1 if self.is_on_device else MAX_STRETCH))
            divided |= _scaled(of_host, host / self.steps)
            rest = {stack: weight for stack, weight in own.items() if stack.is_device_busy and MODEL in stack.frames}
            unseen = Stack((), phase, is_device_busy=self.is_on_device)
            divided |= _scaled(rest or {unseen: 1.0}, (seconds - host) / self.steps)
        return divided


class WorkerSamples:
    """One worker's samples of the whole run, and the lines of its recent steps."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.whole = self._previous = self._current = Samples()
        self._left_out = Samples()  # The steps that have yet to be taken out of `whole`.

    def add(self, samples: Samples) -> None:
        """Add the samples of a report."""
        self.whole = self.whole.plus(samples, self._limit)
        if self._current.seconds >= WINDOW_SECONDS / 2 and self._current.steps >= MIN_ROUNDS:
            self._previous = self._current
            self._current = Samples()
        self._current = self._current.plus(samples._replace(stacks={}), self._limit)
        self._subtract()

    def leave_out(self, work: Work) -> None:
        """Replace an outlier step with an average step in the totals, even if its samples have not arrived yet."""
        self._left_out = self._left_out.plus(Samples(steps=1, phases=work.phases()), self._limit)
        self._subtract()

    def _subtract(self) -> None:
        """Remove the outlier steps from the totals, once the totals include them."""
        whole = self.whole
        if not 0 < self._left_out.steps < whole.steps:
            return
        rest = summed(whole.phases, {phase: -seconds for phase, seconds in self._left_out.phases.items()})
        if min(rest.values()) < -ROUNDING_SECONDS:
            return
        factor = whole.steps / (whole.steps - self._left_out.steps)
        phases = {phase: max(0.0, seconds) * factor for phase, seconds in rest.items()}
        self.whole = whole._replace(seconds=sum(phases.values()), phases=phases)
        self._left_out = Samples()

    def lines(self, is_recent: bool) -> Lines:
        """Return each line's seconds per step."""
        samples = self._previous.plus(self._current, 2 * self._limit) if is_recent else self.whole
        return samples.divided_lines()


def limit_for(world_size: int) -> int:
    """Return the number of lines, and of stacks, that are kept for each worker."""
    return max(MIN_ENTRIES, min(MAX_ENTRIES, ALL_ENTRIES // world_size))


def spread_over(workers: Sequence[int]) -> Sequence[int]:
    """Return a sample of at most PEERS workers. The stride is odd, so they are not all the first on their nodes."""
    return workers[:: -(-len(workers) // PEERS) | 1]


def summed(*tables: Mapping[K, float]) -> dict[K, float]:
    """Add up tables of seconds."""
    total = dict(tables[0]) if tables else {}
    for table in tables[1:]:
        for key, seconds in table.items():
            total[key] = total.get(key, 0.0) + seconds
    return total


def mean(tables: Iterable[Mapping[K, float]]) -> dict[K, float]:
    """Average the tables that are not empty."""
    known = [table for table in tables if table]
    return {key: seconds / len(known) for key, seconds in summed(*known).items()}


def select(lines: Lines, parts: Collection[StepPart], activities: Collection[Activity] = tuple(Activity)) -> Lines:
    """Return the lines of these parts and activities."""
    return {line: seconds for line, seconds in lines.items() if line.part in parts and line.activity in activities}


def beyond(lines: Lines, usual: Lines) -> Lines:
    """Return the seconds by which each line exceeds its time in `usual`, for the lines that do."""
    return {line: seconds - usual.get(line, 0.0) for line, seconds in lines.items() if seconds > usual.get(line, 0.0)}


def by_location(lines: Lines) -> list[tuple[CodeLine, float]]:
    """Return (most costly entry, total seconds) for each location in the code, the largest total first."""
    totals = defaultdict[SourceLocation, float](float)
    main: dict[SourceLocation, CodeLine] = {}
    for line, seconds in sorted(lines.items(), key=lambda item: -item[1]):
        if line.location is not None:
            totals[line.location] += seconds
            main.setdefault(line.location, line)
    return sorted(((main[location], seconds) for location, seconds in totals.items()), key=lambda item: -item[1])


def of_cause(cause: FindingCause, lines: Lines) -> Lines:
    """Return the user's lines in the part of the step that this cause belongs to."""
    return select(lines, [SAMPLED_PARTS[cause]], USERS) if cause in SAMPLED_PARTS else {}


def other_code(lines: Lines, usual: Lines, is_throttled: bool = False) -> Lines:
    """Return each line's time within the step that a slower machine would not explain.

    A slower machine slows all lines by the same factor, so only the time beyond that factor counts. A line that runs
    operators counts only if it is rare in `usual`. A CPU limit slows lines unevenly, so with `is_throttled` every line
    must be rare in `usual`, and operators never count.
    """
    if not usual:
        return {}
    stretch = _stretch(*(_totals(select(each, [StepPart.STEP], COMPUTING)) for each in (lines, usual)))
    lines = select(lines, [StepPart.STEP], USERS - {Activity.MODEL_CALL, Activity.LAUNCHING})
    own = _totals(lines)
    known = _totals(usual)
    operator_limit, limit = (0.0, RARE) if is_throttled else (RARE, 1.0)
    other = {}
    for line, seconds in lines.items():
        explained = stretch * known.get(line.location, 0.0) / own[line.location] if line.location and seconds else 1.0
        if explained < (operator_limit if line.activity is Activity.OPERATOR else limit):
            other[line] = seconds * (1 - explained)
    return other


def _totals(lines: Lines) -> dict[SourceLocation | None, float]:
    return {line.location: seconds for line, seconds in by_location(lines)}


def _stretch(own: Mapping[SourceLocation | None, float], usual: Mapping[SourceLocation | None, float]) -> float:
    """Return the factor by which the lines are slower than usual: the time-weighted median, and at least 1."""
    ratios = sorted((own.get(location, 0.0) / seconds, seconds) for location, seconds in usual.items() if seconds)
    passed = accumulate(seconds for _, seconds in ratios)
    half = sum(usual.values()) / 2
    return next((max(1.0, ratio) for (ratio, _), total in zip(ratios, passed, strict=True) if total >= half), 1.0)


def _scaled(weights: Mapping[K, float], seconds: float) -> dict[K, float]:
    total = sum(weights.values())
    return {key: weight / total * seconds for key, weight in weights.items()} if total > 0 and seconds > 0 else {}


def _bounded(table: dict[K, float], limit: int, coarse: Callable[[K, Mapping[K, float]], K]) -> dict[K, float]:
    """Shrink a table with over `limit` entries by merging small ones, which leaves room for new entries to grow."""
    if len(table) <= limit:
        return table
    ranked = sorted(table, key=lambda key: -table[key])
    kept = {key: table[key] for key in ranked[: limit // 2]}
    for key in ranked[limit // 2 :]:
        merged = coarse(key, kept)
        if merged not in kept and len(kept) >= limit * 3 // 4:
            merged = coarse(key, {})
        kept[merged] = kept.get(merged, 0.0) + table[key]
    return kept


def _known_caller(stack: Stack, kept: Mapping[Stack, float]) -> Stack:
    """Shorten a stack to the longest prefix that it shares with one of the largest stacks of its phase."""
    frames = stack.frames
    length = 0
    for other in islice((each for each in kept if each.phase is stack.phase), MIN_ENTRIES):
        while length < len(frames) and frames[: length + 1] == other.frames[: length + 1]:
            length += 1
    in_model = (MODEL,) if MODEL in frames[length:] else ()
    return stack._replace(frames=frames[:length] + in_model)
