"""Write an analysis to the run folder, where `paceline top` and `paceline report` read it."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from paceline.base import json_text
from paceline.base.files import bounded_reading, private_writing
from paceline.diagnosis.analysis.step_log import StepLog
from paceline.diagnosis.observe.outcome import Conclusion
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.diagnosis.reports.sources.run_folders import OBSERVED, RESULT, ObservedRun
from paceline_core.errors import SpecError
from paceline_core.failures.states import Explanation, FailureCause
from paceline_core.result import Result

FORMAT = {"format": 1}
# These can be told without the logs of the other ranks.
OWN_FAULTS = (
    FailureCause.EXCEPTION,
    FailureCause.OUT_OF_MEMORY,
)


class Publisher:
    """The writer of one analysis's `folder`, below `root`. If it cannot write, it warns and the analysis continues."""

    def __init__(self, root: Path, folder: Path, warn: Callable[[str], None]) -> None:
        self._root = root
        self._folder = folder
        self._warn = warn
        self._steps = StepLog(None)
        with self._writing():
            folder.parent.mkdir(private_writing.FOLDER, exist_ok=True)
            folder.mkdir(private_writing.FOLDER)
            self._steps = StepLog(str(folder), is_bounded=True, waits=False)

    def add_steps(self, rank: int, steps: Sequence[ReportedStep]) -> None:
        """Append steps to steps.csv, unless that has failed before."""
        log = self._steps
        self._steps = StepLog(None)
        with self._writing():
            log.write(rank, steps)
            self._steps = log

    def publish(self, files: Mapping[str, Any]) -> None:
        """Replace these JSON files, and make the run folder point to them."""
        with self._writing():
            for name, value in files.items():
                _write(self._folder / name, value)
            _write(self._root / OBSERVED, FORMAT | {"latest": str(self._folder.relative_to(self._root))})
            if RESULT in files and _is_foreign(self._root):
                self._warn(f"{self._root / RESULT} is another program's file, so the result is in {self._folder}")
            elif RESULT in files:
                _write(self._root / RESULT, files[RESULT])

    def close(self) -> None:
        """Close steps.csv."""
        self._steps.close()
        self._steps = StepLog(None)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._warn(f"{self._root} cannot be written, so its files are incomplete: {error.strerror}")


def reset(root: Path) -> None:
    """Create the run folder, or remove an earlier job's result from its top level.

    That result stays in its attempt's folder.
    """
    root.mkdir(private_writing.FOLDER, parents=True, exist_ok=True)
    if not _is_foreign(root):
        (root / RESULT).unlink(missing_ok=True)
    _write(root / OBSERVED, FORMAT)


def note_start(root: Path, note: str | None) -> None:
    """Write a note about the job's start to the run folder, unless it already has an analysis. Raises OSError."""
    with suppress(SpecError):
        if ObservedRun.of(root).folder == root:
            _write(root / OBSERVED, FORMAT | {"notices": [note] if note else []})


def amend(root: Path, conclusion: Conclusion) -> bool:
    """Update the written result with a later failure.

    Return False if no rank was measured. The result changes only if it said Succeeded, or its cause was unknown and is
    known now.
    """
    with suppress(SpecError, ValueError):
        if (folder := ObservedRun.of(root).folder) == root:
            return False
        result = Result.from_json(bounded_reading.json_object(folder, RESULT) or {})
        knows_more = _cause(result.explanation) == FailureCause.UNKNOWN and _cause(conclusion.explanation) in OWN_FAULTS
        if result.result == "Succeeded" or knows_more:
            result.result, result.explanation = conclusion
            for each in (folder,) if _is_foreign(root) else (folder, root):
                _write(each / RESULT, result.to_json())
        return folder.parent.name != "0"
    return False


def _cause(explanation: Explanation | None) -> str | None:
    return explanation.cause if explanation else None


def _is_foreign(root: Path) -> bool:
    """Return True if the folder has a result.json that no observer has written."""
    with suppress(SpecError):
        result = bounded_reading.json_object(root, RESULT)
        return result is not None and "observed_attempt" not in result
    return True


def _write(path: Path, value: Any) -> None:
    private_writing.replace(path, json_text.dumps(value).encode())
