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
`paceline observe` exits as its command does.

In the commands that reach a cluster, `-n` (`--namespace`) and `--context` default to kubectl's current ones."""
CLUSTER_OPTIONS = {"namespace": "[-n NAMESPACE]", "context": "[--context NAME]"}


def syntax(action: argparse.Action) -> str:
    """Return an argument as the user types it, such as `-o, --output FILE`."""
    choices = "{" + ",".join(action.choices) + "}" if action.choices else None
    value = str(action.metavar or choices or action.dest.upper())
    if not action.option_strings:
        return {"?": f"[{value}]", "*": f"[{value}...]", "+": f"{value}..."}.get(str(action.nargs), value)
    flags = ", ".join(action.option_strings)
    return flags if action.nargs == 0 else f"{flags} {value}"


def commands(parser: argparse.ArgumentParser, name: str, summary: str) -> Iterator[str]:
    """Yield the paragraphs that describe a command, or each of its subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help or "" for choice in action._choices_actions}
            for word, subparser in action.choices.items():
                yield from commands(subparser, f"{name} {word}", summaries.get(word, ""))
            return
    arguments = [action for action in parser._actions if action.dest != "help" and action.help != argparse.SUPPRESS]
    positionals = [syntax(action) for action in arguments if not action.option_strings]
    cluster = [CLUSTER_OPTIONS[action.dest] for action in arguments if action.dest in CLUSTER_OPTIONS]
    arguments = [action for action in arguments if action.dest not in CLUSTER_OPTIONS]
    yield f"## {name}"
    needs = f" Needs the extra `{extra}`." if (extra := parser.get_default("extra")) else ""
    yield f"`{' '.join([name, *positionals, *cluster])}`: {summary.rstrip('.')}.{needs}"
    described = [f"* `{syntax(action)}`: {action.help % vars(action)}" for action in arguments if action.help]
    if described:
        yield "\n".join(described)


def main() -> int:
    """Write the page, or check it."""
    text = "\n\n".join([HEAD, *commands(_parser(), "paceline", "")]) + "\n"
    if "--check" not in sys.argv:
        TARGET.write_text(text)
        return 0
    if not TARGET.exists() or TARGET.read_text() != text:
        print("docs/cli.md is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
