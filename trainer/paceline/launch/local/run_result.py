"""Write and display the result of a run whose processes have exited."""

import os
import platform
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from paceline.base import json_text
from paceline.base.files.buffering_log import retry_on_full_disk
from paceline.base.terminal import slow_work
from paceline.diagnosis.reports.sources.run_folders import stored_evidence
from paceline.launch.local.display import Display
from paceline.launch.local.failures import runner_failure
from paceline.launch.local.restarts import RunHistory
from paceline.launch.local.run_processes import Interrupts
from paceline_core.diagnosis.evidence import Evidence
from paceline_core.errors import SpecError
from paceline_core.result import Failure, Result
from paceline_core.status import Status
from paceline_core.story.events import FAILED

EXIT = {"Succeeded": 0, "Failed": 1, "Interrupted": 130}


class ResultWriter:
    """The writer of a run's result. The run still fails if its weights or result.json cannot be written."""

    def __init__(self, history: RunHistory, display: Display, interrupts: Interrupts, failure: Failure | None) -> None:
        self._history = history
        self._request = history.request
        self._display = display
        self._interrupts = interrupts
        self._failure = failure
        self._not_finite: str | None = None  # The name of a non-finite weight tensor.

    def write(self, status: dict[str, Any]) -> int:
        """Merge the weights, write result.json, display it and return the exit code."""
        result = "Interrupted" if self._interrupts.count else "Failed" if self._failure else "Succeeded"
        weights = None
        if result != "Failed":
            try:
                with slow_work.announce("merging the final weights into one file", self._display.note):
                    weights, self._not_finite = retry_on_full_disk(
                        partial(_weights, self._request.folder), self._interrupts.once
                    )
            except (OSError, ValueError) as error:  # ValueError means that a server has not written its shard.
                why = f"the weights were not written: {error}"
                if result == "Interrupted":
                    self._display.note(why)
                else:
                    result = "Failed"
                    self._failure = runner_failure("paceline", why)
        if result == "Interrupted" and (resume_hint := self._history.resume_hint()):
            self._display.note(resume_hint)
        if self._failure and result == "Failed":
            self._display.failure(self._failure)
        summary = self._summary(result, status, weights)
        if cause := summary.error:
            self._history.events.add(cause.replica, FAILED, summary.failure, cause.traceback)
        try:
            text = json_text.dumps(summary.to_json(), indent=1) + "\n"
            path = self._request.folder / "result.json"
            retry_on_full_disk(partial(path.write_text, text), lambda: result == "Failed" or self._interrupts.once())
        except OSError as error:
            summary.result = "Failed"
            summary.exit_code = EXIT["Failed"]
            self._display.failure(runner_failure("paceline", f"{self._request.folder} cannot be written: {error}"))
        self._display.result(summary)
        return EXIT[summary.result]

    def _summary(self, result: str, polled: dict[str, Any], weights: str | None) -> Result:
        request = self._request
        history = self._history
        resumed = history.first_request.resume
        history.book_last(polled)
        status = self._parsed(polled)
        if status.ranks == 0:  # Its workers stand for pods, whose ranks were not measured.
            status = Status(workers=())
        if result == "Succeeded":  # The last status may be stale if the coordinator was lost at the end.
            status.workers = tuple(replace(worker, state="finished") for worker in status.workers)
        status.weights_not_finite = self._not_finite or status.weights_not_finite
        return Result.of(
            result,
            request.training.metadata.name,
            status,
            history.started,
            history.seconds(),
            history.restarts,
            self._failure if result == "Failed" else None,
            exit_code=EXIT[result],
            topology=str(request.training.spec.topology),
            strategy=request.training.spec.mode,
            goodput=history.events.stop(result == "Failed") or status.goodput,
            weights_sha256=weights,
            warnings=tuple(history.warnings.messages()),
            evidence=self._evidence(),
            replay_of=str(request.replay) if request.replay else None,
            resumed_from=str(resumed) if resumed else None,
            folder=str(request.folder),
            machine={"cpus": os.cpu_count(), "python": platform.python_version(), "torch": _installed("torch")},
            **history.shortfalls(polled),
        )

    def _evidence(self) -> Evidence | None:
        """Return the evidence that the control server has left. A damaged file does not fail the run."""
        try:
            return stored_evidence(self._request.folder)
        except SpecError as error:
            self._display.note(str(error))
            return None

    def _parsed(self, polled: dict[str, Any]) -> Status:
        """Parse the last polled status.

        If it is invalid, show a note and return an empty status, so the run still ends.
        """
        try:
            return Status.from_json(polled) if polled else Status(workers=())
        except ValueError as error:
            self._display.note(f"the result has no measurements, because the last status is invalid: {error}")
            return Status(workers=())


def _weights(folder: Path) -> tuple[str | None, str | None]:
    """Merge the weights. Return their SHA-256 and the name of the first non-finite tensor, if any."""
    from paceline.training.model import merged_weights  # Imported late, because it needs NumPy.

    return merged_weights.merge(folder) if merged_weights.has_weights(folder) else (None, None)


def _installed(package: str) -> str | None:
    try:
        return version(package)
    except PackageNotFoundError:
        return None
