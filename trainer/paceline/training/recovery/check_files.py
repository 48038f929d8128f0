"""Define the plan that `paceline check-resume` gives the workers of a run, and the records that they keep."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Literal, Self, TypeVar

from pydantic import BaseModel, ConfigDict, ValidationError

from paceline.base import json_text

VARIABLE = "PACELINE_RESUME_CHECK"
Records = dict[int, dict[int, "StepRecord"]]  # By step, and then by worker.
Record = TypeVar("Record", bound=BaseModel)
UNCALLED_HOOKS = "Paceline's checkpoints do not call these hooks"  # The start of a warning.
Kind = Literal["state", "report", "file"]


class StepRecord(BaseModel):
    """One optimizer step of one worker. Steps are counted from 1, over all optimizers."""

    model_config = ConfigDict(frozen=True)

    worker: int
    step: int
    epoch: int  # 0 if it is unknown.
    inputs: int  # A checksum of the data that the modules received.
    learning_rates: str  # The distinct ones, as they are shown.
    weights: str  # A checksum of the parameters and buffers after the step.
    other_modules: tuple[int, ...] = ()  # Checksums of the parameters that were used, but are not distributed.


class KeptValue(BaseModel):
    """A run's result other than its weights: a reported number, or the checksum of a registered object or a file."""

    model_config = ConfigDict(frozen=True)

    kind: Kind
    name: str
    value: str
    worker: int = 0
    step: int = 0  # Only reports have one.


class CheckPlan(BaseModel):
    """The instructions for the workers of one run."""

    model_config = ConfigDict(frozen=True)

    folder: Path  # For the records.
    last_step: int  # The script is stopped after it.
    victim: int | None = None  # This worker kills itself once, shortly after the first checkpoint.
    restarts_all: bool = False  # The victim must not be replaced alone.
    # If set, the victim dies after this step instead, and its replacement replays as many steps as it ever could.
    replay_until: int | None = None

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> Self | None:
        """Return the plan of this process's run, or None in an ordinary run."""
        return cls.model_validate_json(environment[VARIABLE]) if VARIABLE in environment else None

    def to_environment(self) -> dict[str, str]:
        """Return the variable that passes this plan to the workers."""
        return {VARIABLE: json_text.dumps(self.model_dump(mode="json"))}

    @property
    def kill_marker(self) -> Path:
        """Return the file that the victim creates before it dies."""
        return self.folder / "killed"

    def append(self, record: StepRecord | KeptValue) -> None:
        """Add a record to its worker's file."""
        with (self.folder / f"{type(record).__name__}-{record.worker}.jsonl").open("a") as file:
            file.write(json_text.dumps(record.model_dump()) + "\n")

    def records(self) -> Records:
        """Read all step records. If a step was repeated after a restart, its last record is used."""
        found: Records = {}
        for record in self._read(StepRecord):
            found.setdefault(record.step, {})[record.worker] = record
        return found

    def kept_values(self) -> list[KeptValue]:
        """Read the reported values and the registered states, in the order in which each worker recorded them."""
        return list(self._read(KeptValue))

    def _read(self, kind: type[Record]) -> Iterator[Record]:
        for file in sorted(self.folder.glob(f"{kind.__name__}-*.jsonl")):
            for line in file.read_text().splitlines():
                try:
                    yield kind.model_validate_json(line)
                except ValidationError:  # A restart ended the worker while it wrote this line.
                    continue
