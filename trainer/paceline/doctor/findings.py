"""The findings of `paceline doctor`, their serialization between processes, and the table that shows them."""

import json
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from enum import StrEnum

from paceline.base import json_text
from paceline.base.terminal.text import printable
from paceline_core.reporting.number_ranges import ranges

MARKER = "paceline-doctor: "  # The start of a line of output that holds a finding.
LONGEST = 600  # Characters in a cell.
# The checks that are made with torch's own process group, each in a run of its own.
DDP = "DDP"
FSDP2 = "FSDP2"
KILLED = "killed worker"
SHARDED_RESUME = "sharded resume"
COMPILED = "torch.compile"
CAPTURE = "graph capture"
RESUMING = (KILLED, SHARDED_RESUME)


class Grade(StrEnum):
    """The outcome of a check. Only FAILED changes the exit code."""

    OK = "ok"
    WARNING = "warning"
    FAILED = "FAILED"


@dataclass(frozen=True)
class CheckRow:
    """The result of one check of `paceline doctor`, shown as one row of its table."""

    check: str
    result: Grade
    detail: str

    def to_line(self) -> str:
        """Return the line that a worker prints for the doctor that started it."""
        return MARKER + json_text.dumps(astuple(self))

    @classmethod
    def from_line(cls, line: str) -> "CheckRow | None":
        """Parse a line of a worker's output, or return None if it holds no finding."""
        try:
            check, result, detail = json.loads(line.partition(MARKER)[2])
            return cls(check, Grade(result), detail)
        except ValueError:
            return None


def verdict(check: str, has_passed: bool, detail: str) -> CheckRow:
    """Return the finding of a check that either passes or fails."""
    return CheckRow(check, Grade.OK if has_passed else Grade.FAILED, detail)


def merged(by_worker: Sequence[Sequence[CheckRow]]) -> list[CheckRow]:
    """Return each distinct finding once. A finding that only some workers reported names those workers."""
    workers: dict[CheckRow, list[int]] = {}
    for worker, findings in enumerate(by_worker):
        for finding in findings:
            workers.setdefault(finding, []).append(worker)
    checks = [finding.check for finding in workers]
    return [
        finding
        if len(ranks) == len(by_worker)
        else CheckRow(finding.check, finding.result, f"worker {ranges(ranks)}: {finding.detail}")
        for finding, ranks in sorted(workers.items(), key=lambda item: checks.index(item[0].check))
    ]


def table(findings: Sequence[CheckRow]) -> str:
    """Return a Markdown table that is also readable as text."""
    rows = [("Check", "Result", "Detail"), *(tuple(map(_cell, astuple(finding))) for finding in findings)]
    first = max(len(row[0]) for row in rows)
    second = max(len(row[1]) for row in rows)
    lines = [f"| {check:{first}} | {result:{second}} | {detail} |" for check, result, detail in rows]
    lines.insert(1, f"|{'-' * (first + 2)}|{'-' * (second + 2)}|--------|")
    return "\n".join(lines)


def _cell(text: str) -> str:
    return printable(" ".join(text.split()), LONGEST).replace("|", r"\|")
