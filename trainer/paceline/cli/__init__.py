"""The `paceline` command and its subcommands."""

from paceline.cli.commands import main

__all__ = ["main"]
