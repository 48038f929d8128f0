"""The rich console for standard output, with its width and whether it supports live redrawing."""

import sys

from rich.console import Console

PLAIN_WIDTH = 132  # Columns when the output is not a terminal.


def standard_console() -> Console:
    """Return a console that is interactive only on a real terminal. FORCE_COLOR enables colours but not redrawing."""
    is_terminal = sys.stdout.isatty()
    can_redraw = is_terminal and Console().is_interactive
    return Console(highlight=False, force_interactive=can_redraw, width=None if is_terminal else PLAIN_WIDTH)
