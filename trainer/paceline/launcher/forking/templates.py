"""Choose a template for each process of a run: one for all that have the same environment when they import torch."""

import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paceline._torch import startup
from paceline.launcher.forking.forked_process import ForkedProcess, can_wait_for_children
from paceline.launcher.forking.program import Program, forkable
from paceline.launcher.forking.template import Template
from paceline.launcher.replica import Start
from paceline_core.errors import SpecError
from paceline_core.launch import PREFIX

SWITCH = PREFIX + "FORK"
# These, and those that start with PREFIX, may differ between forks because no shared import reads them. CUDA reads
# its variable when it is initialized, which a template never does.
READ_LATER = frozenset(
    {"CUDA_VISIBLE_DEVICES", "RANK", "GROUP_RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"}
    | {"MASTER_ADDR", "MASTER_PORT"}
)


class Surroundings(NamedTuple):
    """The environment and working directory that a template shares with its forks."""

    variables: frozenset[tuple[str, str]]
    folder: Path


def is_enabled(environment: Mapping[str, str]) -> bool:
    """Return True unless the user or the platform rules out forking. Raises SpecError."""
    value = environment.get(SWITCH) or "1"
    if value not in ("0", "1"):
        raise SpecError([f"{SWITCH} is {value!r}: set it to 0 to start each process in a new interpreter, or unset it"])
    return value == "1" and sys.platform == "linux" and can_wait_for_children()


class Templates:
    """The templates of one run. They also serve its replacements and restarts.

    A template is given up if its imports take more than `timeout` seconds, or once `keep_waiting` returns False.
    """

    def __init__(
        self, enabled: bool, timeout: float = math.inf, keep_waiting: Callable[[], bool] = lambda: True
    ) -> None:
        self._enabled = enabled
        self._timeout = timeout
        self._keep_waiting = keep_waiting
        self._templates: dict[Surroundings, Template] = {}

    def open(self, starts: Sequence[Start]) -> None:
        """Start a template wherever at least two of these processes would share it."""
        users = Counter(_surroundings(start) for start in starts if self._program(start))
        for surroundings, count in users.items():
            if count > 1 and surroundings not in self._templates:
                with suppress(OSError):  # A normal start reports the problem if it has it too.
                    self._templates[surroundings] = Template(dict(surroundings.variables), surroundings.folder)

    def fork(self, start: Start) -> ForkedProcess | None:
        """Fork a process, or return None if it must start in a new interpreter."""
        template = self._templates.get(_surroundings(start))
        program = self._program(start) if template else None
        if template is None or program is None:
            return None
        limit = time.monotonic() + self._timeout
        if not template.prepare(program, lambda: self._keep_waiting() and time.monotonic() < limit):
            return None
        return template.fork(program, start.command, start.environment, start.descriptors, start.umask)

    def close(self) -> None:
        """End all templates."""
        for template in self._templates.values():
            template.close()

    def _program(self, start: Start) -> Program | None:
        return (
            forkable(start.command, startup.without_hooks(start.environment), start.folder) if self._enabled else None
        )


def _surroundings(start: Start) -> Surroundings:
    variables = startup.without_hooks(start.environment).items()
    shared = frozenset(
        (name, value) for name, value in variables if name not in READ_LATER and not name.startswith(PREFIX)
    )
    return Surroundings(shared, start.folder)
