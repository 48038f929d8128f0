"""The model of observed.json, which marks a folder of `paceline observe`, and the spec that replaces a manifest."""

from typing import Annotated, Any, Literal

from pydantic import Field

from paceline.base.manifest.scripts import DEFAULT_STRATEGY, Script
from paceline.diagnosis.reports.status_answer import Answer, Clean, Count, Message
from paceline_core import modes
from paceline_core.bounds import MAX_NAMES
from paceline_core.manifest import validation
from paceline_core.spec import TrainingSpec


class Observed(Answer):
    """The contents of observed.json. That of the run folder names the `latest` analysis, whose own holds the rest."""

    format: Literal[1]
    latest: Annotated[str, Field(pattern=r"^attempts/[0-9]+/analysis-[0-9a-f]+$")] | None = None
    program: Clean = ""
    notices: tuple[Message, ...] = Field(default=(), max_length=MAX_NAMES)
    stacks: tuple[tuple[list[Count], Any], ...] = ()  # Groups of idle ranks, each with its stacks.


def spec_of(world_size: int, is_independent: bool = False) -> TrainingSpec:
    """Return the spec with which `paceline run` would start an observed job. Raises SpecError."""
    independent = modes.names(lambda mode: not (mode.knobs.waits_for_all or mode.knobs.waits_for_some))
    strategy = independent[0] if is_independent else DEFAULT_STRATEGY
    return validation.training(Script("train.py", workers=world_size, strategy=strategy).manifest()).spec
