"""Separate the cause of a crash or a hang from its victims, and say it in one sentence."""

import signal
from collections.abc import Collection, Sequence
from dataclasses import replace

from paceline_core import statements
from paceline_core.failures import collective_mismatch, crashes, symptoms
from paceline_core.failures.crashes import Crash
from paceline_core.failures.hangs import Waits, grouped, minority
from paceline_core.failures.process import Process
from paceline_core.failures.states import Explanation, FailureCause, Idle, ProcessEnd
from paceline_core.reporting.number_ranges import worker_names

UNTESTED = "which is newer than the tested releases"
SILENT = (
    "no stack has arrived, as from a lost machine or a call that holds the GIL. If the machine is up, that call may "
    "itself wait, so check that all workers call the same collectives"
)
VERSION_LENGTH = 50
LISTED = 3  # Nodes, or groups of workers, in a message.
SIGNALS = {each.value: each.name for each in signal.Signals}  # Most real-time signals have no name.


def explain(processes: Sequence[Process], stall: Explanation | None = None) -> Explanation:
    """Explain why a job has failed or makes no progress.

    `processes` are in the order in which they failed, as far as that is known. `stall` is an earlier explanation that
    still held at the first failure, for a caller that does not have the workers' positions.
    """
    job = _Job(processes)
    failed = [each for each in processes if each.has_failed]
    if own := [each for each in failed if not each.may_be_victim]:
        found = job.crash(own)
        found = replace(found, message=f"{found.message}. Before that, {stall.message}") if stall else found
    else:
        found = job.short_timeout() or stall or next(filter(None, (each(job) for each in PATTERNS)), job.unknown())
        if transfer := job.failed_transfer():
            found = replace(found, message=f"{found.message}; {transfer}")
    version = next((each.end.untested_torch for each in failed if each.end and each.end.untested_torch), "")
    return replace(found, message=with_untested_torch(found.message, version))


def with_untested_torch(message: str, version: str) -> str:
    """Prefix a failure's message with a note that torch `version` is untested.

    The message is unchanged if `version` is empty or the note is already there. The note comes first, because callers
    append an exception's text to the message and truncate the end.
    """
    version = "".join(filter(str.isprintable, version[:VERSION_LENGTH]))
    return f"with torch {version}, {UNTESTED}, {message}" if version and UNTESTED not in message else message


def is_widespread(faulty: int, nodes: int) -> bool:
    """Return True if a fault is on several nodes and on more than half of them, which rules out their hardware."""
    return faulty > 1 and 2 * faulty > nodes


def describe_exit(code: int | None) -> str:
    """Say how a process ended. The code is negative for a signal."""
    if code is None:
        return "ended without an exception, as after a signal"
    if code in symptoms.ABORTED:
        return "aborted (SIGABRT)"
    return f"exited with code {code}" if code >= 0 else f"was killed by signal {SIGNALS.get(-code, -code)}"


class _Job:
    """The evidence about one job. Each public method returns one kind of explanation, or None if it does not apply."""

    def __init__(self, processes: Sequence[Process]) -> None:
        self._processes = processes
        self._workers = [each for each in processes if each.rank is not None]
        self._waits = Waits(self._workers)
        self._has_nodes = len({each.node for each in processes if each.node}) > 1

    def crash(self, failed: Sequence[Process]) -> Explanation:
        first = failed[0]
        end = first.end or ProcessEnd()
        same = [each for each in failed if _signature(each) == _signature(first)]
        text = _ending(first) + self._context([first], end.line)
        crash = Crash(end, first.memory, first.step, is_widespread(len(_nodes(same)), len(_nodes(self._processes))))
        # Without an exit code, only `vanished` has seen it fail.
        cause = FailureCause(statements.first(crashes.CAUSES, crash) or FailureCause.SIGNAL)
        if (not first.report or end.symptom == symptoms.SAME_GPU.name) and (meaning := symptoms.meaning(end)):
            text += f": {meaning}"
        if details := crashes.details(crash):
            text += f"{':' if cause is FailureCause.OUT_OF_MEMORY else ';'} {details}"
        if first.rank is not None and same[1:]:
            text += f"; {_names(same[1:])} failed in the same way"
        if others := [each for each in failed if each.rank is not None and _signature(each) != _signature(first)]:
            text += f"; {_names(others)} also failed"
        return self._blaming(cause, text, same, end.line, others)

    def mismatch(self) -> Explanation | None:
        if not (sides := self._waits.differing()):
            return None
        clauses = [f"{_names(side)} called {operation}{self._where(side)}" for operation, side in sides.items()]
        return self._differ(clauses, minority(list(sides.values())))

    def short_timeout(self) -> Explanation | None:
        """Explain a failure from a collective timeout under a second, which is no evidence against any worker."""
        return self._reported(symptoms.SHORT_TIMEOUT, FailureCause.UNKNOWN)

    def different_sizes(self) -> Explanation | None:
        return self._reported(symptoms.DIFFERENT_SIZES, FailureCause.MISMATCH)

    def hang(self) -> Explanation | None:
        return self._hanging(stuck) if (stuck := self._waits.stuck()) else None

    def early_end(self) -> Explanation | None:
        waits = self._waits
        left = [each for each in self._workers if each in waits.waiting or each.has_failed]
        if not (waits.finished and waits.waiting) or len(waits.waiting) < len(waits.positions):
            return None
        text = (
            f"{_names(waits.finished)} ended{self._context(waits.finished, '')}, while {self._waiters(waits.waiting)}"
        )
        text += f"; every worker must make the same number of steps and collectives{self._parting()}"
        if 2 * len(waits.finished) > len(self._workers):
            return self._blaming(FailureCause.MISMATCH, text, left)
        return self._blaming(FailureCause.EXIT, text, waits.finished)

    def vanished(self) -> Explanation | None:
        """Explain the failure by a process that ended without an exception and was not seen waiting."""
        unseen = [each for each in self._processes if each.position is None and each.end is not None]
        if aborted := [each for each in unseen if each.has_failed]:
            return self.crash(aborted)
        gone = [each for each in unseen if each.end == ProcessEnd()]
        if len(gone) != 1 or not self._waits.waiting:  # Among several, the launcher may have stopped any.
            return None
        return self.crash(gone)

    def deadlock(self) -> Explanation | None:
        waits = self._waits
        positions = waits.positions
        if not waits.is_complete or not any(position.seconds for position in positions.values()):
            return None
        behind = waits.behind if 2 * len(waits.behind) <= len(positions) else []
        sides = list(grouped({each: (at.call, at.line) for each, at in positions.items()}).values())
        # On a device, the hosts run ahead to different lines, although they wait for the same collective.
        is_same = len({each.traffic.recent for each in positions}) == 1 and all(
            each.traffic.unfinished and "" not in each.traffic.unfinished for each in positions
        )
        if len(sides) > 1 and not is_same and len(waits.waiting) == len(positions):
            clauses = [self._waiters(side) for side in sides]
            return self._differ(clauses, behind or minority(sides))
        return self._hanging(behind) if behind else None

    def unknown(self) -> Explanation:
        waits = self._waits
        known = []
        if failed := [each for each in self._processes if each.has_failed]:
            known.append(failed[0].report or f"{_names(failed)} lost a peer or timed out{self._where(failed)}")
        if seconds := [position.seconds for position in waits.positions.values() if position.seconds]:
            why = "all of them wait" if len(waits.waiting) == len(waits.positions) else "they may be busy or waiting"
            places = {(position.call, position.line) for position in waits.positions.values()}
            call, line = places.pop() if len(places) == 1 and waits.is_complete else ("", "")
            where = f", and all stand at {line}" + (f" in {call}" if call else "") if line else ""
            known.append(f"no worker has made progress for {min(seconds):.0f} s{where}")
            known.append(f"cannot tell whether one hangs, because {why}")
        unseen = [each for each in self._workers if each.position is None and not each.has_finished]
        if unseen and not (failed and failed[0].report):
            known.append(f"nothing is known about what {_names(unseen)} did last{self._where(unseen)}")
        return Explanation(FailureCause.UNKNOWN, "; ".join(known) or "no worker has reported a failure")

    def failed_transfer(self) -> str:
        """Return the clause that names both ends of a transfer that has failed, or ""."""
        for each in self._workers:
            if each.end is not None and each.end.peer:
                return f"a transfer between {_names([each])} and {each.end.peer} failed, and either end may be at fault"
        return ""

    def _reported(self, symptom: symptoms.Symptom, cause: FailureCause) -> Explanation | None:
        """Explain a failure with this symptom without blaming a worker, because any worker may get the error."""
        failed = next((each for each in self._processes if each.end and each.end.symptom == symptom.name), None)
        if failed is None or failed.end is None:
            return None
        text = _ending(failed) + self._context([failed], failed.end.line)
        text += "" if symptom.meaning in text else f": {symptom.meaning}"
        if waiting := self._waits.waiting - {failed} if cause is FailureCause.MISMATCH else None:
            text += f"; {self._waiters(waiting)}{self._parting()}"
        return Explanation(cause, text)

    def _hanging(self, stuck: Sequence[Process]) -> Explanation:
        positions = [self._waits.positions[each] for each in stuck]
        text = f"{_names(stuck)} {'has' if len(stuck) == 1 else 'have'} made no progress"
        text += f" for {min(position.seconds for position in positions):.0f} s"
        text += f" in {positions[0].call}" if positions[0].call else ""
        text += self._where(stuck)
        if waiting := self._waits.waiting - set(stuck):
            text += f", while {self._waiters(waiting)}"
        if all(position.is_silent and not position.line for position in positions):
            text += f"; {SILENT}"
        return self._blaming(FailureCause.HANG, text, stuck)

    def _differ(self, clauses: Sequence[str], culprits: Sequence[Process]) -> Explanation:
        text = f"{', '.join(clauses[:-1][: LISTED - 1])}, while {clauses[-1]}"
        return self._blaming(
            FailureCause.MISMATCH, f"{text}; collectives that differ cannot make progress{self._parting()}", culprits
        )

    def _parting(self) -> str:
        clause = collective_mismatch.describe(self._workers)
        return f"; {clause}" if clause else ""

    def _waiters(self, workers: Collection[Process]) -> str:
        places = {(at.call, at.line) for at in map(self._waits.positions.__getitem__, workers)}
        call, line = places.pop() if len(places) == 1 else ("", "")
        text = f"{_names(workers)} {'waits' if len(workers) == 1 else 'wait'}"
        return text + (f" in {call}" if call else "") + self._context(workers, line)

    def _where(self, workers: Sequence[Process]) -> str:
        return self._context(workers, (workers[0].position or Idle(0)).line)

    def _context(self, processes: Collection[Process], line: str) -> str:
        nodes = _nodes(processes) if self._has_nodes else ()
        steps = [each.step for each in processes if each.step is not None]
        parts = [f"at {line}"] if line else []
        if steps and any(each.may_have_more_steps for each in processes):
            parts += [f"after step {min(steps):,} or later"] if min(steps) else []
        elif steps:
            parts += [f"after step {min(steps):,}" if min(steps) else "before the first step"]
        parts += [f"on {', '.join(nodes)}"] if 0 < len(nodes) <= LISTED else []
        return f" ({', '.join(parts)})" if parts else ""

    def _blaming(
        self,
        cause: FailureCause,
        text: str,
        culprits: Sequence[Process],
        line: str = "",
        unclear: Sequence[Process] = (),
    ) -> Explanation:
        if not culprits:
            return Explanation(cause, text)
        first = culprits[0]
        victims = {each for each in self._workers if not each.has_finished} - {*culprits, *unclear}
        line = line or (first.position or Idle(0)).line
        return Explanation(cause, text, _ranks(culprits), _ranks(victims), _nodes(culprits), first.step, line or None)


# What the workers' states can show if none has failed by itself. The first that applies is the explanation.
PATTERNS = (_Job.mismatch, _Job.different_sizes, _Job.hang, _Job.early_end, _Job.vanished, _Job.deadlock)


def _ending(process: Process) -> str:
    end = process.end or ProcessEnd()
    how = f"failed with {end.error}" if end.error else describe_exit(end.code)
    return process.report or f"{_names([process])} {how}"


def _signature(process: Process) -> object:
    end = process.end or ProcessEnd()
    return process.rank is None, end.error or end.code, end.line, end.lacked, symptoms.origin(end)


def _ranks(processes: Collection[Process]) -> tuple[int, ...]:
    return tuple(sorted(each.rank for each in processes if each.rank is not None))


def _names(processes: Collection[Process]) -> str:
    return worker_names(_ranks(processes))


def _nodes(processes: Collection[Process]) -> tuple[str, ...]:
    return tuple(sorted({each.node for each in processes if each.node}))
