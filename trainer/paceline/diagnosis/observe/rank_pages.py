"""Serve a rank's /trace and /profile to its pod's relay, which has the HTTP server that the rank lacks.

The rank listens on the loopback interface, and names the port in its log. A connection carries one line with a page and
its query, and then the answer as JSON. An invalid request gets an empty answer.
"""

from __future__ import annotations

import signal
import socket
import threading
import time
from contextlib import suppress

from paceline.base import json_text
from paceline.diagnosis.observe.step_profiler import StepProfiler
from paceline.diagnosis.probe.process_trace import ProcessTrace
from paceline_core.reporting import profiling

REQUEST_BYTES = 200
SILENT_SECONDS = 2.0  # The timeout for a client, and the pause after an error.


def serve(trace: ProcessTrace, profiler: StepProfiler) -> int:
    """Start a thread that sleeps until a request comes. Return its port, or 0 if none can be opened."""
    with suppress(OSError):
        listener = socket.create_server(("127.0.0.1", 0))
        listener.settimeout(None)  # The script may have set a default.
        threading.Thread(target=_serve, args=(listener, trace, profiler), name="pages", daemon=True).start()
        return int(listener.getsockname()[1])
    return 0


def _serve(listener: socket.socket, trace: ProcessTrace, profiler: StepProfiler) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # They are for the script's threads.
    while True:
        try:
            time.sleep(_answer(listener.accept()[0], trace, profiler))
        except Exception:  # The client reports the missing answer, and the script must not get a traceback.
            time.sleep(SILENT_SECONDS)


def _answer(connection: socket.socket, trace: ProcessTrace, profiler: StepProfiler) -> float:
    """Answer one request. Return the seconds to rest, which limit the time that unsigned ones take from the script."""
    began = time.thread_time()
    connection.settimeout(SILENT_SECONDS)
    with connection, connection.makefile("rb") as file, suppress(ValueError, ConnectionError):
        page, query = file.readline(REQUEST_BYTES).decode().rstrip("\n").split("?")
        body = profiler.answer(query) if page == profiling.PAGE else trace.to_json()
        connection.sendall(json_text.dumps(body).encode())
        if page == profiling.PAGE:
            return 0.0
    return profiling.REST_FACTOR * (time.thread_time() - began)
