"""Check that the first finding names the slow line or setting, in 20 slowdowns from public reports.

Each script runs on two workers, first without its slowdown and then with it. A healthy run is right if no finding has a
location. A slow run is right if its first finding has the line or setting, and a cost within 10 points of the truth.

The truth is 1 - healthy step / slow step, from the means after three steps. Where the slowdown is one call on the
training thread, the script times that call and the healthy step is the rest, so drift in the machine's speed cancels.
For `remote_listing` and `no_sync`, the healthy step is that of the run before. `Paired` shows that figure for all cases.

TraceML runs the same slowdowns, with DDP in place of `paceline.distribute`. Its step includes the work after the
update. The part of the step that it should name is model-labelled.

`python -m benchmarks.slow_lines [paceline] [traceml] [CASE...]` runs single parts or cases. Cases alone imply `paceline`.
"""

import json
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.slow_lines import launch
from benchmarks.slow_lines.cases import CASES, Case

TOLERANCE = 0.10
NO_TRACEML = "TraceML is not installed. Run `pip install --target build/traceml --no-deps traceml-ai==0.5.0`."
# The prefix of TraceML's right diagnosis, by the site of the slowdown. DDP's all-reduce is part of the backward pass.
TRACEML_PARTS = {
    "sample": "INPUT",
    "collate": "INPUT",
    "forward": "COMPUTE",
    None: "COMPUTE",
    "step": "RESIDUAL",
    "after": "RESIDUAL",
}


def rows(names: Sequence[str] = ("paceline", "traceml")) -> Iterator[str]:
    """Yield the tables of the named parts and cases, one line at a time."""
    cases = [case for case in CASES if case.name in names] or CASES
    with launch.preloaded():
        if "paceline" in names or "traceml" not in names:
            yield from _paceline(cases)
        if "traceml" in names:
            yield from _traceml(cases) if launch.TRACEML.exists() else [NO_TRACEML]


def _paceline(cases: Sequence[Case]) -> Iterator[str]:
    yield "| Case | Script | Step (ms) | Right | Finding | Cost | Truth | Paired | Evidence of a miss |"
    yield "|---|---|---|---|---|---|---|---|---|"
    right_healthy = 0
    right_slow = 0
    for case in cases:
        try:
            healthy = launch.run_paceline(case, is_slow=False)
            blame = next((finding for finding in healthy.findings if finding.get("location")), None)
            right_healthy += not blame
            yield _row("healthy", case, healthy, blame, "expected no line" if blame else "")
            slow = launch.run_paceline(case, is_slow=True)
        except launch.RunFailed as error:
            print(error, file=sys.stderr)
            yield f"| {case.name} | {case.kind} | | NO | the run failed | | | | |"
            continue
        paired = 1 - healthy.step_seconds / slow.step_seconds
        truth = slow.mistake_seconds / slow.step_seconds if case.times_itself else paired
        first = slow.findings[0] if slow.findings else None
        miss = _miss(case, first, truth)
        right_slow += not miss
        yield _row(case.name, case, slow, first, miss, f"{truth:.0%}", f"{paired:.0%}")
    yield f"\nPaceline is right in {right_slow} of {len(cases)} slowdowns and {right_healthy} of {len(cases)} healthy runs.\n"


def _miss(case: Case, finding: dict[str, Any] | None, truth: float) -> str:
    """Return why the finding is wrong, or an empty string."""
    if not finding or not (
        _line(finding) in case.right_lines() or (case.setting and case.setting in finding["advice"])
    ):
        return f"expected {case.setting or ' or '.join(case.right_lines())}"
    return "wrong cost" if abs(finding["cost"] - truth) > TOLERANCE else ""


def _line(finding: dict[str, Any]) -> str:
    location = finding.get("location")
    return f"{Path(location['file']).name}:{location['line']}" if location else "no line"


def _row(
    name: str, case: Case, run: launch.Run, finding: dict[str, Any] | None, miss: str, truth: str = "", paired: str = ""
) -> str:
    cells = [name, f"{case.kind}, {case.model}", f"{run.step_seconds * 1000:.0f}", "NO" if miss else "yes"]
    cells += [f"{finding['cause']}, {_line(finding)}", f"{finding['cost']:.0%}"] if finding else ["", ""]
    cells += [truth, paired, f"{miss}: {finding['evidence']}" if miss and finding else miss]
    return f"| {' | '.join(cells)} |"


def _traceml(cases: Sequence[Case]) -> Iterator[str]:
    yield "| Case | TraceML's diagnosis | Expected part | Right part | Names a line |"
    yield "|---|---|---|---|---|"
    right = 0
    lines = 0
    for case in cases:
        expected = TRACEML_PARTS[case.site]
        try:
            summary = launch.run_traceml(case)
        except launch.RunFailed as error:
            print(error, file=sys.stderr)
            yield f"| {case.name} | the run failed | {expected} | | |"
            continue
        diagnosis = summary["primary_diagnosis"]
        # TraceML has no kind for a straggler in the residual part, so its general kind counts.
        is_right = diagnosis["kind"].startswith(expected) or (len(case.ranks) == 1 and diagnosis["kind"] == "STRAGGLER")
        has_line = bool(re.search(r"mistakes\.py|\.py\W+(line\W+)?\d", json.dumps(summary)))
        right += is_right
        lines += has_line
        verdicts = " | ".join("yes" if verdict else "no" for verdict in (is_right, has_line))
        yield f"| {case.name} | {diagnosis['kind']}: {diagnosis['summary']} | {expected} | {verdicts} |"
    yield f"\nTraceML names the right part in {right} of {len(cases)} slowdowns, and a line in {lines}."
