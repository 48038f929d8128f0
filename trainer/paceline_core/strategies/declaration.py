"""The declaration of an update strategy. Each is declared once, in its own file; all other code reads its knobs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pydantic.alias_generators import to_snake

from paceline_core.knobs import Knobs
from paceline_core.resource import Strict


def fits(settings: Any, world_size: int) -> None:
    """Accept any number of workers. This is the default for `Strategy.problem`."""
    del settings, world_size


@dataclass(frozen=True)
class Strategy:
    """An update strategy of the parameter servers.

    `knobs(settings, world_size)` returns its knobs; `settings` is an instance of the `settings` class, or None.
    `problem(settings, world_size)` returns why it cannot run with that many workers and how to fix it, or None.
    """

    name: str  # The value of `parameterServer.strategy`. Its settings are in the camelCase field of the same name.
    summary: str  # A phrase that follows the name: "Synchronous applies the mean ...".
    knobs: Callable[[Any, int], Knobs]
    settings: type[Strict] | None = None
    problem: Callable[[Any, int], str | None] = fits

    @property
    def field(self) -> str:
        """Return the name of the strategy's settings field in a manifest."""
        return self.name[0].lower() + self.name[1:]

    @property
    def member(self) -> str:
        """Return the name of the strategy's settings attribute in Python."""
        return to_snake(self.name)
