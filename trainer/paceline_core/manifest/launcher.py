"""The choice of who starts a training's ranks, and the settings that depend on it."""

from enum import StrEnum

COMMAND = "spec.workers.launcher: Command"
# The fields that need Paceline's own launcher, each with what to do under the other one.
NEEDS_PACELINE = {
    "checkpoint": "remove it, and let the script save and load its own checkpoints",
    "gradients": "remove it, and set this in the script",
    "allReduce.backend": "remove it, and choose the backend in the script",
    "workers.collectGarbageEverySteps": "remove it, and call gc.collect() in the script",
    "workers.minReplicas": "remove it; all pods restart when one is lost",
    "workers.replaceStragglers": "remove it",
}


class Launcher(StrEnum):
    """The program that starts the ranks: Paceline, or the command of each worker pod."""

    PACELINE = "Paceline"
    COMMAND = "Command"


def refusal(field: str) -> str:
    """Return the error message for a field of NEEDS_PACELINE that is set although the command starts the ranks."""
    return f"`{field}` does not apply with `workers.launcher: Command`, which only measures: {NEEDS_PACELINE[field]}"
