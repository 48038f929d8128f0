"""The first process of a pod, which runs the replica's processes: `python -m paceline.entrypoint COMMAND ...`.

PID 1 ignores SIGTERM until it has a handler, and Kubernetes then waits for the whole grace period. This module
therefore installs a handler before any slow import. `supervisor` does the rest.
"""

import os
import signal
import sys
from types import FrameType


def main() -> int:
    """Install early signal handlers, then pass the command line to `supervisor.main`."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, end)
    from paceline.launch.pod import supervisor

    return supervisor.main(sys.argv[1:])


def end(number: int, _: FrameType | None) -> None:
    """Exit immediately. No child has started yet, so there is nothing to clean up."""
    os._exit(128 + number)


if __name__ == "__main__":
    sys.exit(main())
