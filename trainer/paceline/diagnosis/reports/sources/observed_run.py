"""The model of observed.json, which marks a folder of `paceline observe`."""

from typing import Annotated, Any, Literal

from pydantic import Field

from paceline.diagnosis.reports.status_answer import Answer, Clean, Count, Message
from paceline_core.bounds import MAX_NAMES


class ObservedFile(Answer):
    """The contents of observed.json.

    The file in the run folder only names the `latest` analysis folder, and the file in that folder has the other
    fields.
    """

    format: Literal[1]
    latest: Annotated[str, Field(pattern=r"^attempts/[0-9]+/analysis-[0-9a-f]+$")] | None = None
    program: Clean = ""
    notices: tuple[Message, ...] = Field(default=(), max_length=MAX_NAMES)
    stacks: tuple[tuple[list[Count], Any], ...] = ()  # Groups of idle ranks, each with its stacks.
