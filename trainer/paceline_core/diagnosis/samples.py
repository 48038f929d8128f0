"""The sampled stacks of the workers, summed by line of code within a bounded amount of memory."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import StrEnum
from itertools import islice
from typing import NamedTuple, TypeVar

from paceline_core.attribution import MIN_ROUNDS, WINDOW_SECONDS
from paceline_core.diagnosis.findings import Location

MAX_DEPTH = 24  # Frames of a stack.
# The most and the fewest lines or stacks that are kept for one worker, and the budget of all workers together.
MAX_ENTRIES = 400
MIN_ENTRIES = 12
ALL_ENTRIES = 100_000
PEERS = 16  # This many workers stand for any larger group.
K = TypeVar("K")


class Part(StrEnum):
    """The part of a step in which a sample was taken."""

    DATA = "data"
    BETWEEN = "between"
    STEP = "step"
    COLLECTION = "collection"
    WAIT = "wait"  # For other processes, or while the device still had work.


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
    PACELINE = "paceline"


COMPUTING = (Activity.OPERATOR, Activity.MODEL_CALL)


class Line(NamedTuple):
    """A line of code, and the library function under it. Lines that are too rare to keep have no location."""

    part: Part
    activity: Activity
    location: Location | None = None
    call: str = ""


Lines = Mapping[Line, float]  # Seconds.
Stack = tuple[str, ...]  # Outermost first.


class Samples(NamedTuple):
    """The samples of some steps of one worker, which took `seconds` in all."""

    steps: int = 0
    seconds: float = 0.0
    lines: Mapping[Line, float] = {}
    stacks: Mapping[Stack, float] = {}

    def plus(self, other: "Samples", limit: int) -> "Samples":
        """Return the sum, with at most about `limit` lines and stacks. No time is lost by that."""
        lines = _bounded(summed(self.lines, other.lines), limit, lambda line, _: Line(line.part, line.activity))
        stacks = _bounded(summed(self.stacks, other.stacks), limit, _known_caller)
        return Samples(self.steps + other.steps, self.seconds + other.seconds, lines, stacks)

    def per_step(self, weights: Mapping[K, float]) -> dict[K, float]:
        """Scale the weights of the lines or the stacks, so that they add up to the mean step."""
        total = sum(weights.values()) * self.steps
        return {key: weight / total * self.seconds for key, weight in weights.items()} if total > 0 else {}


class WorkerSamples:
    """One worker's samples of the whole run, and the lines of its recent steps."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.whole = self._previous = self._current = Samples()

    def add(self, samples: Samples) -> None:
        """Add the samples of a report."""
        self.whole = self.whole.plus(samples, self._limit)
        if self._current.seconds >= WINDOW_SECONDS / 2 and self._current.steps >= MIN_ROUNDS:
            self._previous = self._current
            self._current = Samples()
        self._current = self._current.plus(samples._replace(stacks={}), self._limit)

    def lines(self, is_recent: bool) -> Lines:
        """Return each line's seconds per step."""
        samples = self._previous.plus(self._current, 2 * self._limit) if is_recent else self.whole
        return samples.per_step(samples.lines)


def limit_for(world_size: int) -> int:
    """Return the number of lines, and of stacks, that are kept for each worker."""
    return max(MIN_ENTRIES, min(MAX_ENTRIES, ALL_ENTRIES // world_size))


def spread_over(workers: Sequence[int]) -> Sequence[int]:
    """Return at most PEERS of the workers. The stride is odd, so that they are not all the first of their nodes."""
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


def select(lines: Lines, parts: Collection[Part], activities: Collection[Activity] = tuple(Activity)) -> Lines:
    """Return the lines of these parts and activities."""
    return {line: seconds for line, seconds in lines.items() if line.part in parts and line.activity in activities}


def beyond(lines: Lines, usual: Lines) -> Lines:
    """Return by how much each line exceeds its usual time."""
    return {line: seconds - usual.get(line, 0.0) for line, seconds in lines.items() if seconds > usual.get(line, 0.0)}


def by_location(lines: Lines) -> list[tuple[Line, float]]:
    """Return the total of each location with its most costly entry, the largest total first."""
    totals = defaultdict[Location, float](float)
    main: dict[Location, Line] = {}
    for line, seconds in sorted(lines.items(), key=lambda item: -item[1]):
        if line.location is not None:
            totals[line.location] += seconds
            main.setdefault(line.location, line)
    return sorted(((main[location], seconds) for location, seconds in totals.items()), key=lambda item: -item[1])


def _bounded(table: dict[K, float], limit: int, coarse: Callable[[K, Mapping[K, float]], K]) -> dict[K, float]:
    """Merge a full table's small entries into coarser ones. The room that this leaves lets a new entry grow."""
    if len(table) <= limit:
        return table
    ranked = sorted(table, key=lambda key: -table[key])
    kept = {key: table[key] for key in ranked[: limit // 2]}
    for key in ranked[limit // 2 :]:
        merged = coarse(key, kept)
        kept[merged] = kept.get(merged, 0.0) + table[key]
    return kept


def _known_caller(stack: Stack, kept: Mapping[Stack, float]) -> Stack:
    """Return the longest start of a stack that it shares with one of the largest."""
    longest: Stack = ()
    for other in islice(kept, MIN_ENTRIES // 2):
        while len(longest) < len(stack) and stack[: len(longest) + 1] == other[: len(longest) + 1]:
            longest = stack[: len(longest) + 1]
    return longest
