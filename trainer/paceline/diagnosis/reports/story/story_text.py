"""Put a story into words, for the terminal, for JSON and for the report. Times are shown in UTC."""

import textwrap
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from paceline.base.terminal.text import printable
from paceline.diagnosis.reports.formatting import counted, duration
from paceline_core.story.account import AttemptSummary, Cost, Story
from paceline_core.story.events import FAILED, MESSAGE_LENGTH, REPLACED, RESTARTED, Incident

ACTIONS = {RESTARTED: "restarted all processes", REPLACED: "replaced it alone", FAILED: "the training failed"}
# These keep the story within a screen of 24 lines.
SHOWN_INCIDENTS = 3
MESSAGE_LINES = 3
INDENT = "   "
NAME_LENGTH = 100


def clock(time: float, with_date: bool = False) -> str:
    """Format a Unix time."""
    return f"{datetime.fromtimestamp(time, UTC):{'%Y-%m-%d %H:%M:%S' if with_date else '%H:%M:%S'}}"


def spans_days(story: Story) -> bool:
    """Return True if a time without its date would be ambiguous in this story."""
    return story.ended - story.started >= 24 * 3600


def summary(story: Story) -> str:
    """Return a phrase that counts the attempts and incidents, and gives the time that they have cost."""
    text = f"{counted(len(story.attempts), 'attempt')} and {counted(len(story.costs), 'incident')}"
    lost = story.lost_seconds
    if not lost:
        return text
    is_partial = any(cost.seconds is None for cost in story.costs)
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
    repeated = f", with {counted(cost.repeated_steps, 'repeated step')}" if cost.repeated_steps else ""
    return duration(cost.seconds) + repeated


def caveat(story: Story) -> str:
    """Return a sentence about work that the lost time leaves out, or "" if it leaves out none."""
    if all(cost.repeated_steps is not None or cost.since is None for cost in story.costs):
        return ""
    return "Lost time leaves out any steps that the script repeated from its own checkpoint."


def steps(attempt: AttemptSummary) -> str:
    """Return the steps that an attempt has made."""
    if not attempt.spans:
        return "no measured steps"
    first = attempt.spans[0].first_step
    last = attempt.spans[-1].last_step
    return f"steps {first:,} to {last:,}" if first > 1 else counted(last, "step")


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
    text.append(period + "".join(f"; attempt {last.number} made {steps(last)}" for last in story.attempts[-1:]))
    numbered = list(enumerate(story.costs, 1))
    if (hidden := len(numbered) - SHOWN_INCIDENTS) > 0:
        text += ["", f"{counted(hidden, 'earlier incident')} not shown; `-o json` and `paceline report` have more."]
    for number, cost in numbered[-SHOWN_INCIDENTS:]:
        incident = cost.incident
        reason = f": {printable(incident.reason, NAME_LENGTH)}" if incident.reason else ""
        when = f"{clock(incident.time, spans_days(story))}, attempt {incident.attempt}"
        text += ["", f"{number}. {when}, {culprit(incident)}{reason}", *_wrapped(cause(incident), width)]
        done = "The training failed" if incident.action == FAILED else f"Paceline {action(incident)}"
        text.append(f"{INDENT}{done}. Lost time: {lost_time(cost)}.")
    return [*text, *(["", caveat(story)] if caveat(story) else [])]


def to_json(story: Story) -> dict[str, Any]:
    """Return the story as `paceline describe -o json` prints it. A value that is not known is null."""
    return {
        "training": story.training,
        "result": story.result or None,
        "message": story.message,
        "started": _timestamp(story.started) if story.attempts else None,
        "ended": _timestamp(story.ended) if story.result and story.attempts else None,
        "lost_seconds": _rounded(story.lost_seconds),
        "attempts": [_attempt_json(attempt) for attempt in story.attempts],
        "incidents": [_incident_json(cost) for cost in story.costs],
    }


def _attempt_json(attempt: AttemptSummary) -> dict[str, Any]:
    return {
        "attempt": attempt.number,
        "started": _timestamp(attempt.started),
        "first_step": attempt.spans[0].first_step if attempt.spans else None,
        "last_step": attempt.spans[-1].last_step if attempt.spans else None,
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
