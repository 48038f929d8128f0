"""Check the facts that a worker has reported, or that a rank's log of 0.3.0 or earlier holds."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paceline.base.terminal.text import printable
from paceline.base.transport.messages import parse
from paceline.diagnosis.records.reported_step import REASON_LENGTH
from paceline_core.diagnosis.measurements import WorkerFacts

NODE_LENGTH = 253  # Characters, as in Kubernetes.
# The facts that releases up to 0.3.0 have stored as lists, and the names of their items.
POSITIONAL = {
    "cpu": ("available", "processes", "threads", "running", "waiting"),
    "script": (
        "is_distributed",
        "shards_data",
        "balances_lengths",
        "collects_together",
        "loader_processes",
        "has_persistent_loader",
        "backward_passes",
        "exchanges",
    ),
}


def received_facts(facts: WorkerFacts | None, earlier_form: Mapping[str, Any] | None = None) -> WorkerFacts | None:
    """Return the facts of a report with short, printable texts, or None if it has none. Raises ProtocolError."""
    if facts is None and earlier_form is not None:
        facts = _from_earlier_form(earlier_form)
    return None if facts is None else _sanitized(facts)


def _from_earlier_form(reported: Mapping[str, Any]) -> WorkerFacts:
    named = dict(reported)
    for fact, names in POSITIONAL.items():
        values = named.get(fact)
        if isinstance(values, list) and len(values) == len(names):
            named[fact] = dict(zip(names, values, strict=True))
    return parse(named, WorkerFacts)


def _sanitized(facts: WorkerFacts) -> WorkerFacts:
    return replace(
        facts,
        node=printable(facts.node or "", NODE_LENGTH) or None,
        gpu_limits=tuple(printable(limit, REASON_LENGTH) for limit in facts.gpu_limits),
        cpu=replace(facts.cpu, running=_share(facts.cpu.running), waiting=_share(facts.cpu.waiting)),
        blind_spot=printable(facts.blind_spot, REASON_LENGTH),
        notes=tuple(printable(note, REASON_LENGTH) for note in facts.notes),
        # Only the analysis sets these two.
        is_observed=False,
        is_missing=False,
    )


def _share(value: float) -> float:
    return min(1.0, max(0.0, value))
