"""Combine what the ranks and their observers have recorded into the outcome of a job. Pure."""

import signal
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from paceline.diagnosis.observe.ends import CommandEnd, merged
from paceline_core.failures import policy, starts, symptoms
from paceline_core.failures.ends import End
from paceline_core.failures.explanation import explain
from paceline_core.failures.process import Process
from paceline_core.failures.starts import Starting
from paceline_core.failures.states import Explanation, FailureCause, ProcessEnd

STILL_SECONDS = 3.0
STANDSTILL_SECONDS = 10.0  # A user may well interrupt a job before this counts as a stall.
MISSED_NODES = ("RendezvousTimeoutError", "RendezvousConnectionError", "TimeoutError")


class Conclusion(NamedTuple):
    """The outcome of a job, as its result holds it."""

    result: str
    explanation: Explanation | None = None


def conclude(
    ranks: Mapping[int, Process],
    observers: Mapping[int, str],
    commands: Mapping[str, CommandEnd],
    stall: Explanation | None = None,
    starting: Sequence[Starting] = (),
) -> Conclusion:
    """Decide whether the job succeeded, failed or was interrupted, and why.

    `observers` maps each rank that has a log to its observer, and `starting` holds the processes that have no log yet.
    """
    with_positions = _with_positions(with_ends(ranks, observers, commands), starting, observers)
    processes = _by_blame(with_positions, commands)
    failed = [each for each in processes if each.has_failed]
    if any(each.is_interrupted for each in commands.values()) and all(each.may_be_victim for each in failed):
        return Conclusion("Interrupted", stall or _standstill(ranks, starting, observers))
    codes = [each.exit_code for each in commands.values() if each.exit_code]
    if not (failed or codes):
        return Conclusion("Succeeded")
    # A rank that is late for a tiny timeout is not missing.
    have_waited = all(
        each.may_be_victim and each.end and each.end.symptom != symptoms.SHORT_TIMEOUT.name for each in failed
    )
    if have_waited and (why := _why_not_started(starting, observers, commands)):
        return Conclusion("Failed", Explanation(FailureCause.NOT_STARTED, why))
    found = explain(processes, stall if stall and stall.cause in (FailureCause.HANG, FailureCause.MISMATCH) else None)
    if found.cause == FailureCause.UNKNOWN and not failed:
        found = replace(found, message=f"the command exited with code {codes[0]}; {found.message}")
    return Conclusion("Failed", found)


def _standstill(
    ranks: Mapping[int, Process], starting: Sequence[Starting], logged: Collection[int]
) -> Explanation | None:
    """Describe where an interrupted job had been idle for a while, or return None. It need not have been a hang."""
    idle = {rank: each.idle for rank, each in ranks.items() if each.idle and each.idle.seconds >= STANDSTILL_SECONDS}
    if idle:
        rank = min(idle, key=lambda rank: (bool(idle[rank].waiting), rank))  # The others may wait for it.
        where = f", at {idle[rank].line}" if idle[rank].line else ""
        message = f"worker-{rank} had made no progress for {idle[rank].seconds:.0f} s{where}"
        return Explanation(FailureCause.UNKNOWN, message, line=idle[rank].line or None)
    if not logged and any(each.position.seconds >= STANDSTILL_SECONDS for each in starting):
        return Explanation(FailureCause.UNKNOWN, starts.describe(starting))
    return None


def _why_not_started(starting: Sequence[Starting], logged: Collection[int], commands: Mapping[str, CommandEnd]) -> str:
    """Return why the ranks or their launchers never completed the rendezvous, or "" if that is not the failure."""
    launcher = next((each.rendezvous for each in commands.values() if each.rendezvous), None)
    if launcher is not None and not logged:
        has_waited = launcher.is_victim or launcher.error in MISSED_NODES
        advice = symptoms.meaning(launcher) or (starts.CHECK_NODES if has_waited else "")
        failure = f"no rank has started, because the launcher's rendezvous failed with {launcher.error}"
        return f"{failure}: {advice}" if advice else failure
    return starts.who_is_missing(starting, logged) or ""


def _with_positions(
    processes: Mapping[int, Process], starting: Sequence[Starting], logged: Collection[int]
) -> dict[int, Process]:
    """Add the last position of each rank that has no log yet and has stayed in one line for a while."""
    known = dict(processes)
    for each in starting:
        if each.rank is not None and each.rank not in logged and each.position.seconds >= STILL_SECONDS:
            process = processes.get(each.rank, Process(each.rank, each.node or None))
            known[each.rank] = replace(process, step=0, idle=each.position)
    return known


def with_ends(
    ranks: Mapping[int, Process], observers: Mapping[int, str], commands: Mapping[str, CommandEnd]
) -> dict[int, Process]:
    """Return the ranks' states with the exit codes, errors and last steps that their observers recorded."""
    processes = dict(ranks)
    logged = defaultdict[str, set[int]](set)
    for rank, observer in observers.items():
        logged[observer].add(rank)
    for observer, command in commands.items():
        own = logged[observer] | (command.ranks.keys() - observers.keys())
        for rank in own:
            process = (
                ranks.get(rank, Process(rank, command.node)) if rank in observers else Process(rank, command.node, 0)
            )
            if process.end is None and process.idle is None and rank in observers:  # Its log lacks its last steps.
                process = replace(
                    process, step=command.steps.get(rank, process.step), may_have_more_steps=rank not in command.steps
                )
            processes[rank] = replace(process, end=_end(process.end, command.ranks.get(rank), command, len(own) == 1))
    return processes


def _end(own: ProcessEnd | None, noted: ProcessEnd | None, command: CommandEnd, is_alone: bool) -> ProcessEnd:
    if command.is_interrupted:
        return ProcessEnd(is_stopped=True)
    if not command.exit_code:  # The command has handled any error.
        return ProcessEnd(0)
    if is_alone and 128 < command.exit_code < 128 + signal.NSIG and not (noted and noted.symptom and not noted.error):
        return merged(own, ProcessEnd(128 - command.exit_code))
    if is_alone or noted is not None:
        return merged(own, noted or ProcessEnd(command.exit_code))
    return own or ProcessEnd(is_stopped=any(not each.error for each in command.ranks.values()))


def _by_blame(ranks: Mapping[int, Process], commands: Mapping[str, CommandEnd]) -> list[Process]:
    """Return the failed ranks with the root cause first, and then the others.

    No clocks are compared. Ranks on one machine are ordered by their exception notes, which they append as they fail.
    Otherwise, the order of `ranks` decides.
    """
    noted = {rank: index for command in commands.values() for index, rank in enumerate(command.ranks)}
    failed = {
        _end_for_table(rank, each, end): each
        for rank, each in sorted(ranks.items(), key=lambda item: noted.get(item[0], 0))
        if each.has_failed and (end := each.end)
    }
    others = (each for _, each in sorted(ranks.items()) if not each.has_failed)
    return [*(failed[end] for end in policy.by_blame(failed)), *others]


def _end_for_table(rank: int, process: Process, end: ProcessEnd) -> End:
    return End(
        f"worker-{rank}",
        process=end,
        step=process.step,
        is_victim=process.may_be_victim,
        is_killed=(end.code or 0) < 0,
        is_hardware=symptoms.origin(end) is symptoms.Origin.HARDWARE,
    )
