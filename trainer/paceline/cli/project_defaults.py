"""Defaults for the options of the cluster commands, from `[tool.paceline]` in the nearest pyproject.toml."""

import argparse
import difflib
import tomllib
from collections.abc import Collection
from pathlib import Path
from typing import Any

from paceline.base.files import bounded_reading
from paceline_core.errors import SpecError

FILE = "pyproject.toml"
NO_DEFAULT = ("help", "dry-run", "list-files", "resume-from", "from", "branch")
COMMAND_LINE_ONLY = ("take-over", "set-volume-group")


def read(submit: argparse.ArgumentParser) -> dict[str, Any]:
    """Return the defaults by option, parsed as on the command line of `submit`. Raises SpecError."""
    folder = Path.cwd()
    file = next((parent / FILE for parent in (folder, *folder.parents) if (parent / FILE).is_file()), None)
    data = b"" if file is None else bounded_reading.given(file, bounded_reading.MIB)
    if file is None or b"paceline" not in data:
        return {}
    try:
        table = dict(tomllib.loads(data.decode("utf-8-sig")).get("tool", {}).get("paceline", {}))
    except (ValueError, TypeError, AttributeError) as error:
        raise SpecError([f"{file}: cannot be read: {error}; correct it"]) from None
    actions = {
        flag.removeprefix("--"): action
        for action in submit._actions  # noqa: SLF001 - argparse has no other list of a parser's options
        for flag in action.option_strings
        if flag.startswith("--") and not flag.startswith("--no-") and flag.removeprefix("--") not in NO_DEFAULT
    }
    defaults = {}
    for key, value in table.items():
        if key in COMMAND_LINE_ONLY:
            raise SpecError([f"{file}: tool.paceline.{key} can change other people's files; pass --{key} instead"])
        if key not in actions:
            close = difflib.get_close_matches(key, actions, 1)
            fix = f"did you mean {close[0]}?" if close else "see `paceline submit --help`"
            raise SpecError([f"{file}: tool.paceline.{key} is not an option; {fix}"])
        try:
            defaults[actions[key].dest] = _parsed(actions[key], value, file.parent)
        except (argparse.ArgumentTypeError, ValueError) as error:
            raise SpecError([f"{file}: tool.paceline.{key}: {error}"]) from None
    return defaults


def apply(options: argparse.Namespace, defaults: dict[str, Any], skipped: Collection[str] = ()) -> None:
    """Fill in the options that the command line leaves out. Repeatable options get the defaults first."""
    for name, value in defaults.items():
        if name in options and name not in skipped:
            given = getattr(options, name)
            if isinstance(value, list):
                setattr(options, name, [*value, *(given or ())])
            elif given is None:
                setattr(options, name, value)


def _parsed(action: argparse.Action, value: object, folder: Path) -> object:
    if action.nargs == 0:
        if not isinstance(value, bool):
            raise ValueError("must be true or false")
        return value
    if not isinstance(action, argparse._AppendAction):  # noqa: SLF001
        return _one(action, value, folder)
    if isinstance(value, dict):
        value = [f"{name}={each}" for name, each in value.items()]
    return [_one(action, each, folder) for each in (value if isinstance(value, list) else [value])]


def _one(action: argparse.Action, value: object, folder: Path) -> object:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise ValueError("must be a string or a number")
    parsed = action.type(str(value)) if callable(action.type) else str(value)
    if action.choices is not None and parsed not in action.choices:
        raise ValueError(f"must be one of {', '.join(action.choices)}")
    return folder / parsed if isinstance(parsed, Path) else parsed
