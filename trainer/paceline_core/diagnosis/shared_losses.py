"""Find the lost time that no particular worker causes. Each second of a step is counted for one cause at most."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from paceline_core.diagnosis import samples
from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.losses import MIN_COST, Kind, LostTime, Period
from paceline_core.diagnosis.measurements import reporting
from paceline_core.diagnosis.samples import COMPUTING, Activity, CodeLine, Lines, StepPart, select
from paceline_core.diagnosis.slowdowns import StepGrowth

# Every training has an exchange, some jitter and some work of its own, so these need a higher cost.
MIN_COSTS = {FindingCause.COMMUNICATION: 0.2, FindingCause.SERVER: 0.2, FindingCause.UNKNOWN: 0.1}
MIN_ROUTINE_COST = 0.1
MIN_ROUTINE_SECONDS = 0.005  # Per step.
MIN_LAUNCHING_COST = 0.25
NEARLY_ALL = 0.98  # One kind of wait with this share stands for all of them.
GROWN_SHARE = 0.25  # Of the growth of all waits, above which one kind has its own slowdown.
Claim = tuple[FindingCause, Kind | None]
SCRIPT: Claim = FindingCause.SCRIPT, None
BETWEEN: Claim = FindingCause.BETWEEN_STEPS, None
# Whose the worker's own seconds are. Those of a model or of operators are work, and belong to no loss.
MISTAKES: dict[Activity, Claim] = {
    Activity.ANOMALY_DETECTION: (FindingCause.SETTINGS, Kind.ANOMALY_DETECTION),
    Activity.COMPILING: (FindingCause.SETTINGS, Kind.COMPILING),
    Activity.PYTHON_LOOP: SCRIPT,
    Activity.LAUNCHING: (FindingCause.SCRIPT, Kind.LAUNCHING),
    Activity.STARTING_LOADER: (FindingCause.DATA, None),
}
WAITS = {Activity.COLLECTIVE: Kind.COLLECTIVES, Activity.SHARDS: Kind.SHARDS, Activity.STREAM: Kind.STREAMS}


def _claim(line: CodeLine) -> Claim | None:
    if line.part not in (StepPart.STEP, StepPart.BETWEEN) or line.activity in (*COMPUTING, Activity.PACELINE):
        return None
    return MISTAKES.get(line.activity, SCRIPT if line.part is StepPart.STEP else BETWEEN)


def _by_kind(lines: Lines) -> dict[Kind | None, float]:
    """Return the seconds of each kind of wait. None stands for the exchange of gradients, and comes first."""
    seconds = dict.fromkeys((None, *WAITS.values()), 0.0)
    for line, spent in select(lines, [StepPart.WAIT]).items():
        seconds[WAITS.get(line.activity)] += spent
    return seconds


class SharedLosses:
    """The analysis of a period's lost time that all workers share.

    `timed` holds, by cause, the measured seconds that no single worker is responsible for.
    """

    def __init__(self, period: Period, timed: Mapping[FindingCause, float]) -> None:
        self._period = period
        self._losses = period.losses
        self._timed = timed
        ranks = samples.spread_over(reporting(period.facts))
        self._facts = [period.facts[rank] for rank in ranks]
        workers = [lines for lines in map(period.lines, ranks) if lines]
        self._mean = samples.mean(workers)
        self._is_sampled = any(line.part is not StepPart.WAIT for line in self._mean)
        # What one worker spends beyond the others is that worker's loss, so a fast worker's lines count.
        self._claimed: dict[Claim, Lines] = {}
        for claim in dict.fromkeys(filter(None, map(_claim, self._mean))):
            own = ({line: seconds for line, seconds in each.items() if _claim(line) == claim} for each in workers)
            self._claimed[claim] = sorted(own, key=self._seconds)[(len(workers) - 1) // 4]

    def notable(self) -> list[LostTime]:
        """Return the losses that are large enough for a finding."""
        own = [self._data(), self._between_steps(), *self._in_step()]
        plain = (FindingCause.SERVER, FindingCause.UNEVEN_BATCHES, FindingCause.UNEVEN_STAGES)
        found = [*self._with_garbage(own), *self._communication(), self._jitter(), *map(self._of_clocks, plain)]
        return [loss for loss in found if self._is_notable(loss)]

    def _is_notable(self, loss: LostTime) -> bool:
        if loss.kind is Kind.ANOMALY_DETECTION:  # Most of its cost is hidden in the backward pass.
            return loss.seconds > 0
        least = MIN_LAUNCHING_COST if loss.kind is Kind.LAUNCHING else MIN_COSTS.get(loss.cause, MIN_COST)
        return loss.seconds >= (MIN_COST if loss.slowdown else least) * self._losses.seconds

    def _seconds(self, lines: Lines) -> float:
        return sum(lines.values()) * self._losses.steps

    def _routine(self, claim: Claim) -> float:
        """Return the seconds that a cause's lines take, or 0 if that is within the overhead of any normal script."""
        seconds = self._seconds(self._claimed.get(claim, {}))
        usual = max(MIN_ROUTINE_SECONDS * self._losses.steps, MIN_ROUTINE_COST * self._losses.seconds)
        return seconds if seconds > usual or claim[1] is Kind.ANOMALY_DETECTION else 0.0

    def _of_clocks(self, cause: FindingCause, lines: Lines | None = None) -> LostTime:
        """Return the time lost to a cause, as the timers measured it. After a slowdown, keep only lines that grew."""
        slowdown = self._period.slowdowns.get(cause)
        lines = lines or {}
        grown = samples.beyond(lines, self._period.earlier) if slowdown else {}
        lines = {line: lines[line] for line in grown if grown[line] >= max(grown.values()) / 2} or lines
        return LostTime(cause, self._timed[cause], lines, slowdown=slowdown)

    def _data(self) -> LostTime:
        loss = self._of_clocks(FindingCause.DATA, samples.of_cause(FindingCause.DATA, self._mean))
        starts = self._claimed.get((FindingCause.DATA, None), {})  # Of an evaluation's loader.
        return replace(loss, seconds=loss.seconds + self._seconds(starts), lines={**loss.lines, **starts})

    def _between_steps(self) -> LostTime:
        """Return the loss from the script's own work between steps."""
        lines = select(self._mean, [StepPart.BETWEEN])
        has_grown = FindingCause.BETWEEN_STEPS in self._period.slowdowns
        # A line that no cause claims counts only if the time between steps has grown.
        accepted = (BETWEEN, None) if has_grown else (BETWEEN,)
        own = {line: seconds for line, seconds in lines.items() if _claim(line) in accepted}
        loss = self._of_clocks(FindingCause.BETWEEN_STEPS, own)
        timed = loss.seconds + (0.0 if has_grown else self._losses.periodic)
        share = self._seconds(own) / self._seconds(lines) if self._seconds(lines) else float(not self._is_sampled)
        return replace(loss, seconds=max(timed * share, self._routine(BETWEEN)))

    def _in_step(self) -> list[LostTime]:
        """Return the losses within a step: known mistakes, and a slowdown of all workers.

        A slowdown that is mostly in code outside the model is attributed to that code.
        """
        found = {
            claim: LostTime(claim[0], self._routine(claim), lines, kind=claim[1])
            for claim, lines in self._claimed.items()
            if claim[0] in (FindingCause.SCRIPT, FindingCause.SETTINGS)
        }
        slower = self._of_clocks(FindingCause.COMPUTE)
        is_forward = slower.slowdown is not None and not slower.slowdown.is_in_torch
        grown = samples.other_code(self._mean, self._period.earlier) if is_forward else {}
        if not grown or self._seconds(grown) < slower.seconds / 2:
            return [*found.values(), slower]
        claim = _claim(max(grown, key=grown.__getitem__)) or SCRIPT
        loss = found.pop(claim, LostTime(FindingCause.SCRIPT, 0.0))
        seconds = max(loss.seconds, slower.seconds)
        return [
            *found.values(),
            replace(loss, seconds=seconds, lines={**grown, **loss.lines}, slowdown=slower.slowdown),
        ]

    def _with_garbage(self, losses: list[LostTime]) -> list[LostTime]:
        """Return `losses` with the garbage collection pauses included.

        They are added to the entry whose main line triggers most of them, or else as a separate entry.
        """
        pauses = self._of_clocks(
            FindingCause.GARBAGE_COLLECTION, samples.of_cause(FindingCause.GARBAGE_COLLECTION, self._mean)
        )
        for loss in filter(self._is_notable, losses):
            for main, _ in samples.by_location(loss.lines)[:1]:
                own = {line: seconds for line, seconds in pauses.lines.items() if line.location == main.location}
                if self._seconds(own) > self._seconds(pauses.lines) / 2 and main.call != "gc.collect":
                    joined = replace(loss, seconds=loss.seconds + pauses.seconds, lines={**loss.lines, **own})
                    return [joined if each is loss else each for each in losses]
        return [*losses, pauses]

    def _communication(self) -> Iterator[LostTime]:
        """Yield the losses from the time in which all workers wait, split by the kind of collective."""
        whole = self._of_clocks(FindingCause.COMMUNICATION)
        waits = select(self._mean, [StepPart.WAIT])
        kinds = {kind: select(waits, [StepPart.WAIT], [activity]) for activity, kind in WAITS.items()}
        shares = {kind: self._seconds(lines) / (self._seconds(waits) or 1.0) for kind, lines in kinds.items()}
        slowdowns = self._slowdowns_of_waits(whole.slowdown)
        for kind, share in shares.items():
            yield replace(
                whole, seconds=whole.seconds * share, lines=kinds[kind], kind=kind, slowdown=slowdowns.get(kind)
            )
        gradients = whole.seconds * (1 - sum(shares.values()))
        exchanges = max(1, min(each.script.exchanges for each in self._facts))
        yield replace(whole, seconds=gradients / exchanges, slowdown=slowdowns.get(None))
        yield LostTime(FindingCause.SETTINGS, gradients * (1 - 1 / exchanges), kind=Kind.NEEDLESS_EXCHANGES)

    def _slowdowns_of_waits(self, whole: StepGrowth | None) -> dict[Kind | None, StepGrowth]:
        """Divide a slowdown of all waits among the kinds that have grown. None stands for the exchange of gradients."""
        if whole is None:
            return {}
        now, earlier = _by_kind(self._mean), _by_kind(self._period.earlier)
        growth = {kind: max(0.0, now[kind] - earlier[kind]) for kind in now}
        if not (any(earlier.values()) and any(growth.values())):  # The samples do not show which kind has grown.
            main = max(now, key=now.__getitem__)
            return {main: whole} if now[main] >= NEARLY_ALL * sum(now.values()) else {}
        parts = {}
        for kind in (kind for kind in growth if growth[kind] > GROWN_SHARE * sum(growth.values())):
            before = whole.before * earlier[kind] / sum(earlier.values())
            added = (whole.after - whole.before) * growth[kind] / sum(growth.values())
            parts[kind] = replace(whole, before=before, after=before + added)
        return parts

    def _jitter(self) -> LostTime:
        """Return the loss from delays that hit different workers in turn, including any caused by too few CPUs."""
        loss = self._of_clocks(FindingCause.UNKNOWN)
        cpu = sorted((each.cpu for each in self._facts), key=lambda each: each.waiting)[(len(self._facts) - 1) // 4]
        if not cpu.is_contended or cpu.processes * cpu.threads <= cpu.available:
            return loss
        in_step = select(self._mean, [StepPart.STEP])
        share = self._seconds(select(in_step, [StepPart.STEP], COMPUTING)) / self._seconds(in_step) if in_step else 1.0
        runnable = cpu.running + cpu.waiting
        delayed = 1 - (cpu.running / runnable) ** cpu.threads  # An operator waits for the last of its threads.
        work = min(
            runnable * self._losses.seconds, share * max(0.0, self._losses.compute - self._timed[FindingCause.COMPUTE])
        )
        return LostTime(FindingCause.SETTINGS, loss.seconds + delayed * work, kind=Kind.TOO_FEW_CPUS)
