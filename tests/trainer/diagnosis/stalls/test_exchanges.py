"""An exchange with a server shows work once it ends, however small it is. A wait for one that never ends does not."""

import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis.stalls import working_threads
from paceline.diagnosis.stalls.activity import WorkDetector
from tests.support.runs import eventually

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="machine: no /proc")
WINDOW_SECONDS = 5.0


class Client:
    """A script's side of its connections, each of which waits for lines. The test is their server."""

    def __init__(self, stack):
        self._stack = stack
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def ask(self, count):
        """Make this many requests on one new connection."""
        address = self._listener.getsockname()
        with suppress(OSError), socket.create_connection(address) as connection, connection.makefile("rb") as answers:
            for _ in range(count):
                connection.sendall(b"?")
                answers.readline()

    def ask_anew(self):
        self.ask(1)
        self.ask(1)

    def ask_in_a_pool(self):
        with ThreadPoolExecutor(1) as pool:
            list(pool.map(self.ask, [1, 1]))

    def started(self, function):
        """Run a function in a thread, and return that thread and the server's side once it has a request."""
        thread = threading.Thread(target=function)
        thread.start()
        self._stack.callback(thread.join)
        return thread, self.accepted()

    def accepted(self):
        connection = self._stack.enter_context(self._listener.accept()[0])
        connection.recv(1)
        return connection


def wait_until_asleep(thread):
    def state():
        with open(f"/proc/self/task/{thread.native_id}/status") as status:
            return [line for line in status if line.startswith(("State", "voluntary"))]

    def is_asleep():
        before = state()
        time.sleep(0.05)
        return state() == before and "sleeping" in before[0]

    eventually(is_asleep)


@pytest.mark.parametrize(
    ("event", "has_worked"),
    [("answer", True), ("new connection", True), ("pool", True), ("sign of life", False), ("heartbeat", False)],
)
def test_only_an_answer_to_the_training_thread_shows_work(event, has_worked, monkeypatch):
    # The other tests' threads and children may read files or compute.
    monkeypatch.setattr("paceline.diagnosis.stalls.activity.BYTES_PER_SECOND", float("inf"))
    monkeypatch.setattr("paceline.diagnosis.stalls.activity.CPU_SHARE", float("inf"))
    detector = WorkDetector()
    with ExitStack() as stack:
        client = Client(stack)
        functions = {"new connection": client.ask_anew, "pool": client.ask_in_a_pool}
        training, server = client.started(functions.get(event, partial(client.ask, 2)))
        if event == "heartbeat":
            _, server = client.started(partial(client.ask, 2))

        def poll(now):
            wait_until_asleep(training)
            threads = working_threads.of_this_process(thread_stacks.of_all_threads(), training.ident, False, False)
            return detector.has_worked(now, threads)

        poll(0.0)
        server.sendall(b"." if event == "sign of life" else b"\n")
        if event in functions:
            client.accepted()
        elif event != "sign of life":
            server.recv(1)
        assert poll(WINDOW_SECONDS) == has_worked
