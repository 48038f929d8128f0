"""A worker's child process, which reports for it while it is idle, even if a call holds the GIL.

It reads one line per sample from `WorkerWatch`. If the lines stop, it has faulthandler dump the worker's stacks,
which needs no GIL. It imports Paceline only when it has something to report, so it is small and starts quickly.
"""

import os
import select
import signal
import sys
import time

# Harmless without a handler, and otherwise unused in a process without a terminal.
DUMP = signal.SIGWINCH
CHUNK = 1 << 20


def main(worker: int, dumps: int, frozen_seconds: float, period: float, script_timeout: float) -> None:
    """Report for the process with the PID `worker` whenever it is idle or frozen, until it exits.

    The worker writes its stacks to the descriptor `dumps` when it is signaled. `script_timeout` is the timeout of the
    script's collectives, or 0 if there is none.
    """
    link = None
    unread = line = b""
    heard = time.monotonic()
    timeout = min(period, frozen_seconds)
    while os.getppid() == worker:
        asleep = time.monotonic()
        if select.select([0], [], [], timeout)[0]:
            if not (data := os.read(0, CHUNK)):
                return
            *lines, unread = (unread + data).split(b"\n")
            line = lines[-1] if lines else line
            heard = time.monotonic()
        elif time.monotonic() > asleep + timeout + frozen_seconds:
            heard = time.monotonic()  # This process was paused, and probably the worker with it.
        if not line:
            continue
        idle, target, thread, has_hidden_waits, report = line.split(b" ", 4)
        silence = time.monotonic() - heard
        if link is None:
            if report or silence >= frozen_seconds:
                from paceline.training.control.stalls.idle_reporter_link import IdleReporterLink

                link = IdleReporterLink(worker, int(target), DUMP, dumps, period)
        elif silence >= frozen_seconds:
            link.report_frozen(float(idle), silence, int(thread), has_hidden_waits == b"1", script_timeout or None)
        else:
            link.report(report)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.path += sys.argv[6:]
    main(int(sys.argv[1]), int(sys.argv[2]), *map(float, sys.argv[3:6]))
