"""The text of `paceline --help`, which groups the commands."""

import argparse

GROUPS = {
    "everyday commands": ("run", "submit", "list", "describe", "logs", "top", "report", "download"),
    "managing a training": ("validate", "suspend", "resume", "delete"),
    "finding a fault": ("observe", "stacks", "check-resume", "doctor"),
    "with Paceline's own launcher": ("trace", "profile", "explain", "checkpoint"),
    "setting up": ("completion",),
}
EXAMPLES = """examples:
  paceline run --keep-progress -- torchrun train.py    run your job on this machine
  paceline submit --workers 2 -f -- torchrun train.py  run it on two pods, and follow its logs
  paceline describe train                              show each incident, its cause and its cost
"""
NAME_WIDTH = 14


class OverviewParser(argparse.ArgumentParser):
    """The parser of the command itself. `summaries` has one line for each subcommand, by its name."""

    summaries: dict[str, str]

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        """Return the help, with the commands in their groups."""
        del formatter
        parts = [self.format_usage(), f"{self.description}\n"]
        for title, names in GROUPS.items():
            parts.append(f"{title}:\n" + "".join(f"  {name:{NAME_WIDTH}}{self.summaries[name]}\n" for name in names))
        return "\n".join([*parts, EXAMPLES, f"`{self.prog} COMMAND --help` lists a command's options.\n"])
