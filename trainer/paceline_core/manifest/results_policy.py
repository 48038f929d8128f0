"""The policy for keeping a training's results: the final weights, and the files that the script wrote."""

from enum import StrEnum
from typing import Annotated

from pydantic import Field

from paceline_core.manifest.checkpoint_policy import PLACE
from paceline_core.resource import Strict

SCRATCH = "/var/run/paceline/results"  # An emptyDir in each pod, for the weights until they are saved.
HELD = f"{SCRATCH}/held"  # Without `to`, a pod keeps its results here for the client.
FOLDER = "results"
HOLD_SECONDS = 300
HELD_BYTES = 1_000_000_000  # Per pod.
CHECKPOINT_NOTE = "checkpoint"  # In SCRATCH: the step of the last checkpoint that a worker took part in.
TOO_LARGE_NOTE = "too-large"  # In SCRATCH: the final weights exceed HELD_BYTES, and were not written.
CONDITION = "ResultsSaved"  # In the status. Its reason is an Outcome.
POLICY = "PACELINE_RESULTS_POLICY"  # The variable with `spec.results`, which older trainers reject in the spec.


class Outcome(StrEnum):
    """The state of one pod's results, as the pod reports it to the operator."""

    TRANSFERRING = "Transferring"  # The pod restores or uploads them, or waits for the client.
    BEHIND = "UploadBehind"  # The script runs, and a file stays unstored.
    WITHHELD = "FilesWithheld"  # The script runs without earlier files, beside which it has failed.
    RETRYING = "UploadRetrying"
    SAVED = "Saved"  # The storage or the client has all of them.
    POSSIBLY_INCOMPLETE = "PossiblyIncomplete"  # Saved, but an earlier pod was lost between two uploads.
    UPLOAD_FAILED = "UploadFailed"
    NOT_FETCHED = "NotFetched"
    TOO_LARGE = "TooLarge"
    NOT_CONFIRMED = "NotConfirmed"  # The pod has succeeded without reporting any of the above.


class Results(Strict):
    """Settings for keeping the final weights and the files that the script writes into its working directory."""

    to: str | None = Field(
        default=None,
        pattern=PLACE,
        description="Storage location, written like `checkpoint.to`, from which `paceline download` fetches the "
        "results. Every worker and server needs access to it. Default: none; each pod then waits up to "
        f"{HOLD_SECONDS // 60} minutes for the client to fetch its results through the API server.",
    )
    exclude: tuple[Annotated[str, Field(max_length=256)], ...] = Field(
        default=(),
        max_length=64,
        description="Patterns, as in .gitignore, of files in the working directory that are neither stored nor "
        "restored, such as `data/`. Default: none.",
    )
    resume: bool = Field(
        default=False,
        description="Start with the files of the last training with this name in `to`, as `checkpoint.resume: Auto` "
        "also does. Default: false.",
    )

    def location(self, training: str, uid: str) -> str:
        """Return the location of one training's results. A later training with the same name gets a different one."""
        return HELD if self.to is None else f"{self.to.rstrip('/')}/{training}/{FOLDER}/{uid}"


def is_stored(location: str) -> bool:
    """Return True for a real storage location, and False for the local folder of a pod that has no storage."""
    return not location.endswith(f"/{FOLDER}/held")
