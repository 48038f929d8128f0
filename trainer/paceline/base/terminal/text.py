"""Sanitize untrusted text for display, because a terminal obeys control characters from any source."""

import re
import shlex
import shutil
import sys
from pathlib import Path

LONGEST = 500  # Characters shown per text.
NAME = "paceline"
COLOUR = re.compile(r"(\x1b\[[0-9;]{0,40}m)")
CURSOR = re.compile(r"\x1b\[[0-9;?]{0,40}[A-Za-ln-z]")  # Nested progress bars move the cursor and erase lines.
RESET = "\x1b[0m"


def own_command() -> str:
    """Return how to invoke this command: its name if it is on PATH, otherwise the path that it was called by."""
    called = Path(sys.argv[0])
    on_path = shutil.which(NAME)
    if called.name != NAME or (on_path is not None and called.exists() and called.samefile(on_path)):
        return NAME
    return shlex.quote(sys.argv[0])


def printable(text: str, longest: int = LONGEST) -> str:
    """Truncate the text, and replace control characters, line breaks and bidirectional marks with `?`."""
    truncated = text[:longest]
    return truncated if truncated.isprintable() else "".join(c if c.isprintable() else "?" for c in truncated)


def printable_lines(text: str, most: int, longest: int = LONGEST) -> str:
    """Return the last `most` lines, sanitized. A line redrawn with carriage returns keeps only its final version."""
    lines = (line.rstrip("\r").rpartition("\r")[2] for line in text.rstrip("\n").split("\n")[-most:])
    return "\n".join(printable(line.replace("\t", "    "), longest) for line in lines)


def printable_log_line(line: str, longest: int) -> str:
    """Return the final state of a log line, sanitized but with its colours, which are reset at the end of the line."""
    drawn = CURSOR.sub("", line).rstrip("\r").rpartition("\r")[2].replace("\t", "    ")
    parts = COLOUR.split(drawn[:longest])
    text = "".join(part if COLOUR.fullmatch(part) else printable(part, longest) for part in parts)
    return text + RESET if len(parts) > 1 else text


def size_text(nbytes: int) -> str:
    """Return a size such as 1.5 MB."""
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if nbytes >= factor:
            return f"{round(nbytes / factor, 1):g} {unit}"
    return f"{nbytes} bytes"
