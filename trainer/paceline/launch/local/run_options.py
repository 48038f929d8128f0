"""The options of `paceline run` that describe the training. A run folder keeps them, so that a resume repeats them."""

from pathlib import Path
from typing import Self

from pydantic import BaseModel, Field, ValidationError

from paceline.base.files import bounded_reading
from paceline.base.manifest import scripts
from paceline_core import modes
from paceline_core.errors import SpecError

OPTIONS = "options.json"
SAVES = "progress"  # With `runPolicy.keepProgress`. A resumed run has a link to that of the first run.


class RunOptions(BaseModel):
    """The options of one run, by their names on the command line. Those that were not given are None."""

    file: str = ""  # The name of the script or manifest, without its folder.
    workers: int | None = None
    strategy: str | None = Field(default=None, pattern=f"^({'|'.join(modes.names())})$")
    collect_garbage_every: int | None = None
    checkpoint_every: str | None = Field(default=None, pattern=r"^[0-9]{1,9}s?$")
    stall_timeout: int | None = Field(default=None, gt=0)
    keep_progress: bool | None = None
    storage: str | None = None
    arguments: list[str] | None = None
    # With `runPolicy.keepProgress`, this is not an option but the ID by which the script's checkpoints are recognized.
    run_id: str | None = Field(default=None, pattern="^[0-9a-f]{32}$")

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Return the options saved in a run folder. Folders from earlier releases have none. Raises SpecError."""
        try:
            return cls.model_validate(bounded_reading.json_object(folder, OPTIONS) or {})
        except ValidationError as error:
            name = error.errors()[0]["loc"][0]
            raise SpecError([f"{folder / OPTIONS}: {name} is invalid; delete the file, and pass the options"]) from None

    def missing_from(self, given: Self) -> Self:
        """Return the saved options that a resume inherits: those that `given` omits and that apply to its file."""
        # A run folder may come from anyone, so it never chooses where to write.
        names = ["checkpoint_every", "stall_timeout", "keep_progress"]
        if scripts.is_script(given.file):
            names += ["workers", "strategy", "collect_garbage_every"]
            if given.file == self.file:
                names.append("arguments")
        return self.model_validate({name: getattr(self, name) for name in names if getattr(given, name) is None})

    def words(self) -> list[str]:
        """Return the options as command-line arguments, followed by the script's arguments."""
        values = self.model_dump(exclude={"file", "arguments", "keep_progress", "run_id"}, exclude_none=True)
        words = [word for name, value in values.items() for word in (f"--{name.replace('_', '-')}", str(value))]
        words += ["--keep-progress"] if self.keep_progress else []
        return [*words, "--", *self.arguments] if self.arguments else words
