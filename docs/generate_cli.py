"""Write docs/cli.md from the parser of the `paceline` command. With --check, only report whether it is current.

The page is built from the parser's actions, because argparse's own help varies with the terminal and Python version.
"""

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

from paceline.cli.commands import _parser

TARGET = Path(__file__).with_name("cli.md")
HEAD = """# Command line

`make docs` generates this page from the parser of the `paceline` command; do not edit it.
The exit code is 0 on success, 1 if the training failed, 2 for invalid input and 130 after an interrupt.
`paceline observe` exits as its command does."""
CLUSTER_OPTIONS = {"namespace", "context"}
CLUSTER_NOTE = """These commands reach a cluster, and take `-n NAMESPACE` (`--namespace`) and `--context NAME`, which
default to kubectl's current ones: {}."""


def syntax(action: argparse.Action) -> str:
    """Return an argument as the user types it, such as `-o, --output FILE`."""
    choices = "{" + ",".join(action.choices) + "}" if action.choices else None
    value = str(action.metavar or choices or action.dest.upper())
    if not action.option_strings:
        return {"?": f"[{value}]", "*": f"[{value}...]", "+": f"{value}..."}.get(str(action.nargs), value)
    flags = ", ".join(action.option_strings)
    return flags if action.nargs == 0 else f"{flags} {value}"


def commands(
    parser: argparse.ArgumentParser, name: str, summary: str
) -> Iterator[tuple[str, str, argparse.ArgumentParser]]:
    """Yield the name, summary and parser of a command, or of each of its subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help or "" for choice in action._choices_actions}
            for word, subparser in action.choices.items():
                yield from commands(subparser, f"{name} {word}".strip(), summaries.get(word, ""))
            return
    yield name, summary, parser


def argument_list(name: str, arguments: list[argparse.Action], first_uses: dict[str, str]) -> Iterator[str]:
    """Yield a command's list items. `first_uses` records the command under which each item is printed."""
    shared: dict[str, list[str]] = {}
    for action in arguments:
        if not action.help:
            continue
        item = f"* `{syntax(action)}`: {action.help % vars(action)}"
        first = first_uses.setdefault(item, name)
        if first == name:
            yield item
        else:
            shared.setdefault(first, []).append(f"`{(action.option_strings or [syntax(action)])[-1]}`")
    for first, names in shared.items():
        yield f"* {', '.join(names)}: as for [`{first}`](#paceline-{first.replace(' ', '-')})"


def page() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    found = list(commands(_parser(), "", ""))
    in_cluster = [name for name, _, parser in found if any(each.dest in CLUSTER_OPTIONS for each in parser._actions)]
    yield HEAD
    yield CLUSTER_NOTE.format(", ".join(f"`{name}`" for name in in_cluster))
    first_uses: dict[str, str] = {}
    left_out = {"help", *CLUSTER_OPTIONS}
    for name, summary, parser in found:
        arguments = [each for each in parser._actions if each.dest not in left_out and each.help != argparse.SUPPRESS]
        positionals = [syntax(action) for action in arguments if not action.option_strings]
        yield f"## paceline {name}"
        needs = f" Needs the extra `{extra}`." if (extra := parser.get_default("extra")) else ""
        yield f"`{' '.join(['paceline', name, *positionals])}`: {summary.rstrip('.')}.{needs}"
        if items := "\n".join(argument_list(name, arguments, first_uses)):
            yield items


def main() -> int:
    """Write the page, or check it."""
    text = "\n\n".join(page()) + "\n"
    if "--check" not in sys.argv:
        TARGET.write_text(text)
        return 0
    if not TARGET.exists() or TARGET.read_text() != text:
        print("docs/cli.md is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
