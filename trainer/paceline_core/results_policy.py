"""The policy for keeping a training's results: the final weights, and the files that the script wrote."""

from pydantic import Field

from paceline_core.checkpoint_policy import PLACE
from paceline_core.resource import Strict

SCRATCH = "/var/run/paceline/results"  # An emptyDir in each pod, for the weights until they are saved.
HELD = f"{SCRATCH}/held"  # Without `to`, a pod keeps its results here for the client.
FOLDER = "results"
HOLD_SECONDS = 300
HELD_BYTES = 1_000_000_000  # Per pod.


class Results(Strict):
    """Settings for keeping the final weights and the files that the script writes into its working directory."""

    to: str | None = Field(
        default=None,
        pattern=PLACE,
        description="Storage location, written like `checkpoint.to`, from which `paceline download` fetches the "
        "results. Every worker and server needs access to it. Default: none; each pod then waits up to "
        f"{HOLD_SECONDS // 60} minutes for the client to fetch its results through the API server.",
    )

    def location(self, training: str, uid: str) -> str:
        """Return where the pods of one training put their results. A later training with its name has another place."""
        return HELD if self.to is None else f"{self.to.rstrip('/')}/{training}/{FOLDER}/{uid}"


def is_stored(location: str) -> bool:
    """Return False for the folder in which a pod without storage holds its results."""
    return not location.endswith(f"/{FOLDER}/held")
