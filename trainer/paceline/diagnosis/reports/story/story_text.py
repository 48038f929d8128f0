"""Put a story into words, for the terminal, for JSON and for the report. Times are shown in UTC."""

import re
import textwrap
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from paceline.base.terminal.text import printable
from paceline.diagnosis.reports.formatting import counted, duration, goodput, restarts
from paceline_core.diagnosis.attempt_progress import StepOrigin
from paceline_core.diagnosis.ledger import ScriptStart
from paceline_core.diagnosis.script_progress import LOCATION_LENGTH
from paceline_core.story import wording
from paceline_core.story.events import FAILED, MESSAGE_LENGTH, REPLACED, RESTARTED, Incident
from paceline_core.story.lost_parts import LostPart
from paceline_core.story.story import AttemptSummary, Cost, Story

ACTIONS = {RESTARTED: "restarted all processes", REPLACED: "replaced it alone", FAILED: "the training failed"}
PARTS = {
    LostPart.NOTICING: "noticing",
    LostPart.STOPPING: "stopping",
    LostPart.BACKOFF: "backoff",
    LostPart.WAITING_FOR_POD: "waiting for a pod",
    LostPart.SCRIPT_START: "the script's start",
    LostPart.REPEATED_STEPS: "repeated steps",
    LostPart.UNKNOWN: "not known",
}
SHORTEST_PART = 0.05  # A shorter one would be shown as 0.0 s.
# These keep the story within a screen of 24 lines.
SHOWN_INCIDENTS = 3
MESSAGE_LINES = 3
INDENT = "   "
NAME_LENGTH = 100
STEP = re.compile(r"(?<=step )[\d,]+")  # Incidents that differ only in this are identical.


def clock(time: float, with_date: bool = False) -> str:
    """Format a Unix time."""
    return f"{datetime.fromtimestamp(time, UTC):{'%Y-%m-%d %H:%M:%S' if with_date else '%H:%M:%S'}}"


def spans_days(story: Story) -> bool:
    """Return True if a time without its date would be ambiguous in this story."""
    return story.ended - story.started >= 24 * 3600


def summary(story: Story) -> str:
    """Return a phrase that counts the attempts and incidents, and gives the time that they have cost."""
    *first, last = (
        counted(story.attempt_count, "attempt"),
        counted(len(story.costs), "incident"),
        *([counted(story.ledger.suspensions, "suspension")] if story.ledger.suspensions else []),
    )
    text = f"{', '.join(first)} and {last}"
    lost = story.lost_seconds
    if not lost:
        return text
    is_partial = any(cost.seconds is None for cost in story.costs) or bool(caveat(story))
    return f"{text}, which cost {'at least ' if is_partial else ''}{duration(lost)}"


def culprit(incident: Incident) -> str:
    """Return the replica of an incident, with its node."""
    replica = printable(incident.replica, NAME_LENGTH) or "the training"
    return f"{replica} on {printable(incident.node, NAME_LENGTH)}" if incident.node else replica


def cause(incident: Incident) -> str:
    """Return an incident's message as one printable line."""
    return printable(" ".join(incident.message.split()), MESSAGE_LENGTH)


def action(incident: Incident) -> str:
    """Return what was done about an incident."""
    text = ACTIONS.get(incident.action, printable(incident.action, NAME_LENGTH))
    if incident.new_node:
        text += f", and moved {printable(incident.replica, NAME_LENGTH)} to {printable(incident.new_node, NAME_LENGTH)}"
    return text


def lost_time(cost: Cost) -> str:
    """Return the time that an incident has cost."""
    if cost.seconds is None:
        return "not known"
    if cost.since is None:
        return "none: the steps continued"
    return _with_repetition(cost.seconds, cost.start)


def breakdown(costs: Sequence[Cost]) -> list[str]:
    """Return a sentence with the parts of these incidents' lost time, and one with the slowest lines of the last start.

    A sentence is left out if nothing is known for it.
    """
    seconds = {part: sum(cost.parts.get(part, 0.0) for cost in costs) for part in LostPart}
    if any(seconds.values()):
        seconds[LostPart.UNKNOWN] += sum(cost.seconds or 0.0 for cost in costs if not cost.parts)
    parts = [f"{PARTS[part]} {_seconds(spent)}" for part, spent in seconds.items() if spent >= SHORTEST_PART]
    slow = [f"{printable(each.location, LOCATION_LENGTH)} ({_seconds(each.seconds)})" for each in costs[-1].slow_lines]
    start = "the start" if len(costs) == 1 else "the last start"
    labeled = {"Of that": parts, f"Slowest lines of {start}": slow}
    return [f"{label}: {', '.join(items)}." for label, items in labeled.items() if items]


def _seconds(seconds: float) -> str:
    """Format a duration, without changing to milliseconds, which would claim too much precision."""
    return f"{seconds:.1f} s" if seconds < 1 else duration(seconds)


def _with_repetition(seconds: float, start: ScriptStart | None) -> str:
    repeated = wording.repeated(start) if start and start.repeated_steps else ""
    return duration(seconds) + (f", with {repeated}" if repeated else "")


def continuation(start: ScriptStart | None) -> str:
    """Return a sentence about where the training continued after a restart, or ""."""
    began = wording.began(start.origin, start.first_step) if start else ""
    if start is None or not began:
        return ""
    kept = f"The job {wording.kept(start)}. " if wording.kept(start) else ""
    return f"{kept}Attempt {start.attempt} {began}."


def other_restart(story: Story, start: ScriptStart) -> str:
    """Return sentences about a restart without an incident."""
    attempt = next((each for each in story.attempts if each.number == start.attempt), None)
    why = "Restarted"
    if start.suspended_seconds:
        why = f"Suspended for {duration(start.suspended_seconds)}"
    elif attempt is not None and attempt.starts and start != attempt.starts[0]:
        why = "The command restarted its ranks"
    when = clock(start.began - start.pause_seconds - start.suspended_seconds, spans_days(story))
    return f"{when}: {why}. {continuation(start)} Lost time: {_with_repetition(start.lost_seconds, start)}."


def caveat(story: Story) -> str:
    """Return a sentence about work that the lost time leaves out, or "" if it leaves out none."""
    unknown = [each.attempt for each in story.ledger.starts if each.is_restart and each.repeated_steps is None]
    if not unknown:
        return ""
    attempts = f"attempt {unknown[0]}" if len(unknown) == 1 else f"{len(unknown)} attempts"
    return f"It is not known how many steps {attempts} repeated, so the lost time leaves those out."


def steps(attempt: AttemptSummary) -> str:
    """Return the steps that an attempt has made."""
    first, last = _step_range(attempt)
    if first is None or last is None:
        return "no measured steps"
    if any(each.origin is StepOrigin.UNKNOWN for each in attempt.starts):
        return f"{counted(last, 'step')} from an unknown step"
    return f"steps {first:,} to {last:,}" if first > 1 else counted(last, "step")


def _step_range(attempt: AttemptSummary) -> tuple[int | None, int | None]:
    if attempt.starts:
        return attempt.starts[0].first_step + 1, attempt.starts[-1].last_step
    return (attempt.spans[0].first_step, attempt.spans[-1].last_step) if attempt.spans else (None, None)


def lines(story: Story, width: int, state: str = "") -> list[str]:
    """Return the story for a terminal of this width. `state` describes a training that has no result yet."""
    result = printable(story.result or state or "No result recorded", NAME_LENGTH)
    name = printable(story.training, NAME_LENGTH)
    if not story.attempts and not story.costs:
        return [f"{name}: {result}", *_wrapped(story.message, width)]
    text = [f"{name}: {result} after {duration(story.ended - story.started)}, with {summary(story)}"]
    if story.result == "Failed" and not any(cost.incident.action == FAILED for cost in story.costs):
        text += _wrapped(story.message, width)
    period = f"From {clock(story.started, True)} to {clock(story.ended, spans_days(story))} UTC"
    # An attempt without steps in the ledger may only have yet to report them.
    latest = [each for each in story.attempts[-1:] if each.spans or story.timelines]
    text.append(period + "".join(f"; attempt {each.number} made {steps(each)}" for each in latest))
    if story.ledger.starts:
        repeated = "".join(f"; {label}: {value}" for label, value in restarts(story.goodput) if "steps" in label)
        text += textwrap.wrap(f"{goodput(story.goodput)}{repeated}".capitalize(), width)
    groups = _identical(story.costs)
    if hidden := sum(map(len, groups[:-SHOWN_INCIDENTS])):
        text += ["", f"{counted(hidden, 'earlier incident')} not shown; `-o json` and `paceline report` have more."]
    for group in groups[-SHOWN_INCIDENTS:]:
        text += ["", *_group_lines(story, group, width)]
    if others := story.other_restarts[-SHOWN_INCIDENTS:]:
        text += ["", *(line for start in others for line in textwrap.wrap(other_restart(story, start), width))]
    return [*text, *(["", caveat(story)] if caveat(story) else [])]


def _identical(costs: Sequence[Cost]) -> list[list[tuple[int, Cost]]]:
    """Group the identical incidents, with their numbers. The group with the latest one comes last."""
    groups: dict[tuple[str, ...], list[tuple[int, Cost]]] = {}
    for number, cost in enumerate(costs, 1):
        incident = cost.incident
        key = culprit(incident), incident.reason, STEP.sub("", incident.message), action(incident)
        groups[key] = [*groups.pop(key, ()), (number, cost)]
    return list(groups.values())


def _group_lines(story: Story, group: Sequence[tuple[int, Cost]], width: int) -> list[str]:
    """Return the lines of one incident, or of several identical ones, of which the last is quoted."""
    number, cost = group[-1]
    incident = cost.incident
    reason = f": {printable(incident.reason, NAME_LENGTH)}" if incident.reason else ""
    when = f"{number}. {clock(incident.time, spans_days(story))}, attempt {incident.attempt}"
    lost = lost_time(cost)
    if len(group) > 1:
        first, last = (clock(each.incident.time, spans_days(story)) for _, each in (group[0], group[-1]))
        when = f"{len(group)} times from {first} to {last}, last in attempt {incident.attempt}"
        lost = _lost_in_all([each for _, each in group])
    done = "The training failed" if incident.action == FAILED else f"Paceline {action(incident)}"
    outcome = " ".join(filter(None, (f"{done}.", continuation(cost.start), f"Lost time: {lost}.")))
    paragraphs = cause(incident), outcome, *breakdown([each for _, each in group])
    return [f"{when}, {culprit(incident)}{reason}", *(line for text in paragraphs for line in _wrapped(text, width))]


def _lost_in_all(costs: Sequence[Cost]) -> str:
    known = [cost.seconds for cost in costs if cost.seconds is not None]
    if not known:
        return "not known"
    repeated = sum(cost.repeated_steps or 0 for cost in costs)
    is_partial = len(known) < len(costs) or any(
        cost.start.may_repeat_more or cost.repeated_steps is None for cost in costs if cost.start
    )
    text = f"{'at least ' * is_partial}{duration(sum(known))} in all"
    return text + (f", with {counted(repeated, 'repeated step')}" if repeated else "")


def to_json(story: Story) -> dict[str, Any]:
    """Return the story as `paceline describe -o json` prints it. A value that is not known is null."""
    ledger = story.ledger
    return {
        "training": story.training,
        "result": story.result or None,
        "message": story.message,
        "started": _timestamp(story.started) if story.attempts else None,
        "ended": _timestamp(story.ended) if story.result and story.attempts else None,
        "lost_seconds": _rounded(story.lost_seconds),
        "step": ledger.step if ledger.starts else None,
        "goodput": msgspec.to_builtins(story.goodput) if ledger.starts else None,
        "attempts": [_attempt_json(attempt) for attempt in story.attempts],
        "incidents": [_incident_json(cost) for cost in story.costs],
        "other_restarts": [_restart_json(start) for start in story.other_restarts],
    }


def _attempt_json(attempt: AttemptSummary) -> dict[str, Any]:
    first, last = _step_range(attempt)
    return {
        "attempt": attempt.number,
        "started": _timestamp(attempt.started),
        "origin": str(attempt.starts[0].origin) if attempt.starts else None,
        "first_step": first,
        "last_step": last,
    }


def _restart_json(start: ScriptStart) -> dict[str, Any]:
    return {
        "attempt": start.attempt,
        "origin": str(start.origin),
        "first_step": start.first_step + 1,
        "suspended_seconds": _rounded(start.suspended_seconds),
        "lost_seconds": _rounded(start.lost_seconds),
        "repeated_steps": start.repeated_steps,
    }


def _incident_json(cost: Cost) -> dict[str, Any]:
    incident = cost.incident
    return {
        "time": _timestamp(incident.time),
        "attempt": incident.attempt,
        "replica": incident.replica,
        "node": incident.node or None,
        "reason": incident.reason or None,
        "message": incident.message,
        "action": incident.action,
        "counted": incident.counted,
        "new_node": incident.new_node or None,
        "lost_seconds": _rounded(cost.seconds),
        "lost_parts": {str(part): round(cost.parts.get(part, 0.0), 2) for part in LostPart} if cost.parts else None,
        "slowest_lines": msgspec.to_builtins(list(cost.slow_lines)),
        "repeated_steps": cost.repeated_steps,
        "traceback": incident.traceback,
        "stacks": cost.stacks,
        "log": incident.log,
    }


def _timestamp(time: float) -> str:
    return datetime.fromtimestamp(time, UTC).isoformat(timespec="seconds")


def _rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 1)


def _wrapped(text: str, width: int) -> Sequence[str]:
    line = printable(" ".join(text.split()), MESSAGE_LENGTH)
    return textwrap.wrap(
        line, width, initial_indent=INDENT, subsequent_indent=INDENT, max_lines=MESSAGE_LINES, placeholder=" ..."
    )
