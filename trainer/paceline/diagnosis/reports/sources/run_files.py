"""Models of the files in a run folder. They are validated because the folder may come from an untrusted source."""

from typing import Annotated, Any

from pydantic import AfterValidator, Field, PlainValidator

from paceline.base.terminal.text import printable, printable_lines
from paceline.diagnosis.reports.status_answer import Answer, Clean, Count, Number, NumberOrNone, read_part
from paceline_core.bounds import MAX_NAMES, MAX_WORKERS
from paceline_core.status import GoodputStatus

MAX_MESSAGE = 2000  # characters
TRACEBACK_LINES = 200


def _goodput(value: Any) -> GoodputStatus | None:
    try:
        return read_part(GoodputStatus, value)
    except ValueError:
        return None  # The run ended before its server reported goodput.


class Explained(Answer):
    """The explanation of a crash or a hang."""

    message: Annotated[str, AfterValidator(lambda text: printable(text, MAX_MESSAGE))] = ""


class RunFailure(Explained):
    """The root cause of a failed run."""

    replica: Clean
    traceback: Annotated[str, AfterValidator(lambda text: printable_lines(text, TRACEBACK_LINES))] = ""
    victims: tuple[Clean, ...] = Field(default=(), max_length=MAX_WORKERS)


class RestartAnswer(Answer):
    """One restart recorded in result.json."""

    alone: bool = True  # One process was replaced while the others continued or waited; False for a full restart.
    step: Count | None = None  # The checkpoint step that a full restart resumed from.


class RunResult(Answer):
    """The fields of result.json that are displayed."""

    result: Clean = "Unknown"
    training: Clean | None = None
    strategy: Clean | None = None
    started: Clean | None = None
    duration_seconds: NumberOrNone = None
    goodput: Annotated[GoodputStatus | None, PlainValidator(_goodput)] = None
    error: RunFailure | None = None
    explanation: Explained | None = None
    restarts: tuple[RestartAnswer, ...] = ()
    weights_sha256: Clean | None = None
    weights_not_finite: Clean | None = None  # The name of a non-finite tensor.
    replay_of: Clean | None = None
    resumed_from: Clean | None = None  # The location of a checkpoint.
    machine: dict[Clean, Number | Clean | None] = Field(default_factory=dict, max_length=MAX_NAMES)

    @property
    def full_restarts(self) -> list[RestartAnswer]:
        """Return the full restarts, each of which starts a new step log."""
        return [restart for restart in self.restarts if not restart.alone]

    @property
    def failure(self) -> str:
        """Return a one-line reason for the failure, or an empty string if the run did not fail."""
        if self.explanation is not None:
            return self.explanation.message
        return f"{self.error.replica}: {self.error.message}" if self.error else ""


class Endpoints(Answer):
    """The contents of endpoints.json: the URLs of a running training's processes."""

    watch: str | None = None
    status: str | None = None
    metrics: dict[Clean, str] = Field(default_factory=dict, max_length=MAX_WORKERS)
