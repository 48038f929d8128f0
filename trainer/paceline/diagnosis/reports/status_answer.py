"""Make /status and other responses safe to display, because they may come from an untrusted pod."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, TypeVar, cast

import msgspec
from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable, printable_lines
from paceline_core.bounds import GREATEST, MAX_COUNT
from paceline_core.errors import SpecError
from paceline_core.status import Status, WorkerStatus

MAX_ROWS = 40  # Maximum rows in the worker table.
MESSAGE_CHARACTERS = 2000
TRACEBACK_LINES = 200
MESSAGES = frozenset({"message", "error", "evidence", "advice", "node", "notes"})  # Fields that may be that long.
SCRIPT_VALUES = frozenset({"loss", "reported", "first", "weight", "gradient", "update"})  # These may hold any float.
Part = TypeVar("Part")


def _known(value: Any) -> Any:
    """Map a float that is NaN or out of range, such as the mean of no values, to None."""
    return None if isinstance(value, float) and not abs(value) <= GREATEST else value


Clean = Annotated[str, AfterValidator(printable)]
Message = Annotated[str, AfterValidator(lambda text: printable(text, MESSAGE_CHARACTERS))]
Count = Annotated[int, Field(ge=0, le=MAX_COUNT)]


class Answer(BaseModel):
    """A part of a response. Fields that this version does not know are ignored."""

    model_config = ConfigDict(frozen=True, extra="ignore")


def read_file(folder: Path, name: str, parse: Callable[[dict[str, Any]], Part]) -> Part | None:
    """Parse a run folder's JSON file, or return None if there is no such file. Raises SpecError."""
    document = bounded_reading.json_object(folder, name)
    try:
        return None if document is None else parse(document)
    except (ValueError, msgspec.ValidationError) as error:
        raise SpecError([f"{folder / name}: cannot be read: {printable(str(error))}"]) from None


def read(data: Any, where: str) -> Status:
    """Parse a status response from the source named `where`. Raises SpecError if it is invalid."""
    try:
        return displayable(Status.from_json(data))
    except ValueError as error:
        raise SpecError([f"{where}: returned an invalid status ({printable(str(error))})"]) from None


def read_part(kind: type[Part], data: Any) -> Part:
    """Parse a part of a status that another document holds. Raises ValueError if it is invalid."""
    try:
        return displayable(msgspec.convert(data, kind))
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def displayable(value: Part) -> Part:
    """Return a copy of a decoded value with short, printable texts, and with None for measurements out of range."""
    return cast(Part, _displayable(value, ""))


def _displayable(value: Any, field: str) -> Any:
    if value is None or value is msgspec.UNSET or isinstance(value, int):
        return value
    if isinstance(value, float):
        return value if field in SCRIPT_VALUES else _known(value)
    if isinstance(value, str) and field == "traceback":
        return printable_lines(value, TRACEBACK_LINES)
    if isinstance(value, str):
        return printable(value, MESSAGE_CHARACTERS) if field in MESSAGES else printable(value)
    if isinstance(value, dict):
        return {printable(key): _displayable(item, field) for key, item in value.items()}
    if isinstance(value, tuple):
        return tuple(_displayable(item, field) for item in value)
    names = value.__struct_fields__ if isinstance(value, msgspec.Struct) else value.__dataclass_fields__
    return type(value)(**{name: _displayable(getattr(value, name), name) for name in names})


def selection(
    workers: Sequence[WorkerStatus], by_lag: bool, rows: int = MAX_ROWS
) -> tuple[list[WorkerStatus], list[WorkerStatus]]:
    """Split the workers into those to show and the rest. If not all fit, the worst are shown, in either sort order.

    Lost workers rank worst, then those with the most lag, then those with the longest step time. The step time decides
    if updates do not wait for all workers, because there is no lag then.
    """
    ordered = sorted(workers, key=lambda w: (w.state != "lost", -(w.lag_seconds or 0.0), -(w.step_seconds or 0.0)))
    shown = ordered[:rows]
    rest = ordered[rows:]
    return (shown if by_lag else sorted(shown, key=lambda w: w.worker)), rest
