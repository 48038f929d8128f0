"""Tell `paceline observe` or the launcher Command why a process is not measured, so that the job gets one warning.

Any Python that a command starts may import this module, so it must work in Python 2.7 too.
"""

import os
import sys

BROKEN = "Paceline's probe could not start: {!r}"


def write(text):
    # type: (str) -> bool
    """Append to the file that `startup.PROBE_FILE` describes. Return False if that is impossible."""
    try:
        with open(os.environ["PACELINE_PROBE_FILE"], "a") as file:
            file.write(text)
    except (KeyError, ValueError, EnvironmentError):
        return False
    return True


def report(reason):
    # type: (str) -> None
    """Record in the probe file why this process is not measured. If that fails, print the reason to stderr."""
    line = "{} runs without being measured, because {}\n".format(sys.executable, reason)
    if not write(line) and sys.stderr is not None:
        sys.stderr.write("paceline: " + line)


class ReportOnImport:
    """A watcher of imports that calls `report` if torch is imported. Other programs get no warning."""

    def __init__(self, reason):
        # type: (str) -> None
        self._reason = reason

    def find_spec(self, name, *_):
        # type: (str, *object) -> None
        """Report when a submodule of torch is imported.

        A lookup of `torch` itself does not count, because libraries check for it without importing it.
        """
        if self._reason and name.startswith("torch."):
            report(self._reason)
            self._reason = ""

    find_module = find_spec  # Python 2 calls this.
