"""Read the options in a script's command line, to replace some of them or to show where commands differ. Pure."""

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from paceline.base.manifest import scripts

OPTION = re.compile(r"--?[^\W\d][^\s=]*(=.*)?|\+*[^\W\d][\w./@-]*=.*", re.DOTALL)  # Also Hydra's `optimizer.lr=0.1`.
NOT_SET = "(not set)"


def replaced(command: Sequence[str], words: Sequence[str]) -> list[str]:
    """Return a command with more words at its end, and without the script's earlier options of the same names.

    An earlier option stays if it is followed by more words than the new one, because those may be other arguments.
    So does one that occurs several times, because the script may collect its values.
    """
    given = {_key(group): len(_values(group)) for group in _groups(words) if OPTION.fullmatch(group[0])}
    start = _first_argument(command)
    earlier = _groups(command[start:])
    keys = list(map(_key, earlier))
    kept = (each for each in earlier if keys.count(_key(each)) > 1 or len(_values(each)) > given.get(_key(each), -1))
    return [*command[:start], *(word for group in kept for word in group), *words]


def differences(commands: Sequence[Sequence[str]]) -> dict[str, list[str]]:
    """Return each option in which the commands differ, with its value in each. Other words have the name `command`."""
    options: list[dict[str, str]] = [{} for _ in commands]
    for found, command in zip(options, commands, strict=True):
        for group in _groups(command):
            name, values = (_name(group), _values(group)) if OPTION.fullmatch(group[0]) else ("command", group)
            found[name] = f"{found.get(name, '')} {' '.join(values) or '(set)'}".strip()
    columns = {name: [found.get(name, NOT_SET) for found in options] for each in options for name in each}
    return {name: values for name, values in columns.items() if len(set(values)) > 1}


def _first_argument(command: Sequence[str]) -> int:
    """Return the index of the first word after the script. The options before it belong to its launcher."""
    program = scripts.program_of(command)
    return 1 + [PurePosixPath(word).name for word in command].index(program)


def _groups(words: Sequence[str]) -> list[list[str]]:
    """Split words into each option with the values after it, and single other words."""
    groups: list[list[str]] = []
    for word in words:
        takes_values = bool(groups) and groups[-1][0].startswith("-") and "=" not in groups[-1][0]
        is_pair = takes_values and not word.startswith("-") and all("=" in each for each in groups[-1][1:])
        if is_pair or (takes_values and not OPTION.fullmatch(word)):
            groups[-1].append(word)
        else:
            groups.append([word])
    return groups


def _name(group: Sequence[str]) -> str:
    return group[0].partition("=")[0]


def _key(group: Sequence[str]) -> tuple[str, ...]:
    """Return what an option sets: its name, and the key of each value such as that of `--set KEY=VALUE`."""
    return _name(group), *(each.partition("=")[0] for each in _values(group) if "=" in each)


def _values(group: Sequence[str]) -> list[str]:
    return [*group[0].split("=", 1)[1:], *group[1:]]
