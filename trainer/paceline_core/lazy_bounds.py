"""The names of `bounds`, for the types that the probe creates in a process that may lack msgspec.

Such a module postpones its annotations with `from __future__ import annotations`, imports this module as `bounds`, and
names its attributes in annotations only. The probe never evaluates them. A reader does when it decodes the type, and
only then is msgspec imported.
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "Count",
    "Duration",
    "Finite",
    "LineNumber",
    "LongCount",
    "Meta",
    "Number",
    "Positive",
    "Ranks",
    "Seconds",
    "Text",
]

if TYPE_CHECKING:
    from msgspec import Meta

    from paceline_core.bounds import (
        Count,
        Duration,
        Finite,
        LineNumber,
        LongCount,
        Number,
        Positive,
        Ranks,
        Seconds,
        Text,
    )
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("paceline_core.bounds"), name)
