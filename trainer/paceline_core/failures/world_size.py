"""Recognize a command that failed because it rejects the WORLD_SIZE that Paceline set. Pure.

Composer's launcher, for example, takes the variable for the total number of ranks, and `composer -n 2` then raises
`ValueError: world_size(1) cannot be less than nproc(2)`. Other launchers word this differently, so any error counts
that mentions ranks, Paceline's value and another number.
"""

import re

from paceline_core.failures import symptoms
from paceline_core.failures.ends import End
from paceline_core.manifest.pod_template import TRAINER_CONTAINER
from paceline_core.spec import TrainingSpec

VARIABLE = "WORLD_SIZE"
HINT = (
    "Paceline has set WORLD_SIZE={value}, which counts pods unless spec.workers.processesPerReplica is a number. If "
    "the command starts another number of ranks, set that field to the ranks in each pod, or put `env WORLD_SIZE=N` "
    "before the command"
)
ABOUT_RANKS = re.compile(r"world.?size|nproc|\branks\b|\bprocesses\b", re.IGNORECASE)
NUMBER = re.compile(r"(?<![\w.:])(?<![Rr]ank )\d+(?!\w|\.\d)")  # Not a rank, and no part of a name or a version.


def hint(spec: TrainingSpec, end: End, output: str) -> str | None:
    """Return the hint for a worker that has failed before its ranks trained, or None if it does not apply.

    `output` is its traceback, or else the end of its log.
    """
    if not (spec.runs_command and end.is_worker) or end.is_victim or end.is_killed or end.process.symptom:
        return None
    error = "".join(symptoms.error_lines(end.code, output, 1))
    numbers = set(NUMBER.findall(error))
    value = str(spec.command_world_size)
    if ABOUT_RANKS.search(error) and value in numbers and len(numbers) > 1 and not _is_overridden(spec):
        return HINT.format(value=value)
    return None


def _is_overridden(spec: TrainingSpec) -> bool:
    trainer = next(each for each in spec.workers.template.spec.containers if each.name == TRAINER_CONTAINER)
    is_assigned = any(re.search(rf"\b{VARIABLE}=", word) for word in (*trainer.command, *trainer.args))
    return is_assigned or any(variable.name == VARIABLE for variable in trainer.env)
