"""Tie each sentence about a cause, and each piece of advice, to the measurement that must hold for it.

The tables of `Statement` rows are the list of what Paceline can claim beyond the figures that it has measured:

* `diagnosis.wording.REASONS` and `diagnosis.remedies.TABLE` for lost time
* `failures.crashes` for a process that has failed, and `failures.starts.HINTS` for a start
* `diagnosis.learning.NOT_FINITE` and `diagnosis.missing_gradients.CAUSES` for a training that does not learn

`failures.symptoms.SYMPTOMS` matches errors, and `failures.explanation.PATTERNS` the states of several workers.

A condition asks for something that was seen, never only for the absence of something else, so no table has a default
row. If a measurement fits several causes, the text says so, and says how to tell them apart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Generic, TypeVar

Evidence = TypeVar("Evidence")


@dataclass(frozen=True)
class Statement(Generic[Evidence]):
    """A message template, and the condition `holds` under which it applies. In `text`, `{0}` is the evidence."""

    text: str
    holds: Callable[[Evidence], object]


def first(table: Iterable[Statement[Evidence]], evidence: Evidence) -> str:
    """Return the text of the first statement that holds, or "" if none does."""
    return next((each.text.format(evidence) for each in table if each.holds(evidence)), "")
