"""Recognize a process that has failed because its user lacks a permission. Pure."""

import re

from paceline_core.failures import symptoms

LAST_LINES = 3  # Tools such as apt-get and pip add a line or two after their error.
QUOTED = 300  # Characters.
DENIED = re.compile(r"PermissionError|permission denied|operation not permitted", re.IGNORECASE)
# A warning ends nothing, and SSH and object stores refuse credentials, which another user ID does not change.
UNRELATED = re.compile(
    r"\bwarn|publickey|access ?denied|forbidden|denied (?:on|for) |\b(?:s3|gs|az)://",
    re.IGNORECASE,
)


def is_denied(error: str) -> bool:
    """Return True if an error's text says that the operating system denied a permission."""
    return bool(DENIED.search(error)) and not UNRELATED.search(error)


def denial(code: int, output: str) -> str:
    """Return the "permission denied" line at the end of a failed process's output, or "" if there is none."""
    lines = symptoms.error_lines(code, output, LAST_LINES) if 0 < code <= symptoms.SIGNALLED else []
    return next((line[-QUOTED:] for line in reversed(lines) if is_denied(line)), "")
