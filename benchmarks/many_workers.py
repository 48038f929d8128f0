"""The CPU time of one event of the state machine, and the rounds and memory of one server under a load generator."""

import resource
import statistics
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import NamedTuple

from benchmarks import load_generator
from paceline_core.spec import ParameterServer
from paceline_core.strategies import STRATEGIES
from paceline_core.updates.events import Joined, Postpone, Pushed, Reject, Reply
from paceline_core.updates.state_machine import StateMachine

REPEATS = 3
EVENTS = 40_000
MACHINE_WORKERS = (400, 4000)
SERVER_WORKERS = (100, 1000)
PUSHES = 3000  # In each measurement of a server.
SCRAPE_SECONDS = 1.0


class Load(NamedTuple):
    """The cost of a round, in which every worker pushes once and reports once."""

    seconds: float
    cpu_seconds: float
    memory: float


def rows() -> Iterator[str]:
    """Yield the two tables, one line at a time."""
    few, many = MACHINE_WORKERS
    yield f"| strategy | an event with {few:,} workers | with {many:,} | ratio (target: at most 2) |"
    yield "|---|---|---|---|"
    for strategy in STRATEGIES:
        turns = [[event_seconds(strategy, workers) for workers in MACHINE_WORKERS] for _ in range(REPEATS)]
        small, large = map(statistics.median, zip(*turns, strict=True))
        yield f"| {strategy} | {small * 1e6:.1f} µs | {large * 1e6:.1f} µs | {large / small:.2f} |"
    few, many = SERVER_WORKERS
    yield ""
    yield f"| strategy | what | {few:,} workers | {many:,} workers | ratio (target: at most {many // few}) |"
    yield "|---|---|---|---|---|"
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    columns = (("a round", 1e3, "ms"), ("the server's CPU per round", 1e3, "ms"), ("the server's memory", 1e-6, "MB"))
    for strategy in ("Synchronous", "Asynchronous"):
        loads = [load(strategy, workers) for workers in SERVER_WORKERS]
        for (what, scale, unit), small, large in zip(columns, *loads, strict=True):
            yield f"| {strategy} | {what} | {small * scale:.0f} {unit} | {large * scale:.0f} {unit} | {large / small:.1f} |"


def event_seconds(strategy: str, workers: int) -> float:
    """Return the CPU seconds of a push. Worker 0 pushes only when all others wait, so bounds and quorums take effect."""
    machine = StateMachine(ParameterServer(strategy=strategy).knobs(workers), workers)
    for worker in range(workers):
        machine.advance(Joined(worker, 0))
    fast = deque(Pushed(worker, 0, 1, 0) for worker in range(1, workers))
    slow = deque([Pushed(0, 0, 1, 0)])
    began = time.process_time()
    for _ in range(EVENTS):
        for action in machine.advance((fast or slow).popleft()):
            if isinstance(action, Reply | Reject | Postpone):
                (fast if action.worker else slow).append(Pushed(action.worker, 0, action.step + 1, action.version))
    return (time.process_time() - began) / EVENTS


def load(strategy: str, count: int) -> Load:
    """Measure a server whose workers push again as soon as they have a reply, while its pages are scraped."""
    with ExitStack() as stack:
        server = stack.enter_context(load_generator.server(strategy, count))
        workers = [stack.enter_context(closing(load_generator.Worker(server, rank))) for rank in range(count)]
        _rounds(workers, 3)  # The first update imports and allocates.
        over = threading.Event()
        scraper = stack.enter_context(ThreadPoolExecutor(1)).submit(_scrape, server, over)
        stack.callback(over.set)
        rounds = PUSHES // count
        seconds = []
        cpu_seconds = []
        for _ in range(REPEATS):
            began = time.monotonic()
            used = server.cpu_seconds()
            _rounds(workers, rounds)
            seconds.append((time.monotonic() - began) / rounds)
            cpu_seconds.append((server.cpu_seconds() - used) / rounds)
        over.set()
        scraper.result()
        assert server.updates() >= rounds, "the server applied the gradients"
        return Load(statistics.median(seconds), statistics.median(cpu_seconds), server.memory())


def _rounds(workers: list[load_generator.Worker], count: int) -> None:
    for _ in range(count):
        for worker in workers:
            worker.receive()
            worker.push()
            worker.report()


def _scrape(server: load_generator.Server, over: threading.Event) -> None:
    while not over.wait(SCRAPE_SECONDS):
        server.page("/status")
        server.page("/metrics")
