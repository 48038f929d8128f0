"""A worker's side of `step_runs.Run`. It needs only the standard library, so it runs in a baseline's environment too."""

import os
import socket
import time
from collections.abc import Callable


def take_turns(folder: str, make_steps: Callable[[int], object]) -> None:
    """Make the requested steps and answer with their seconds, until the benchmark closes its connection."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.path.join(folder, "control"))
        for line in connection.makefile():
            start = time.perf_counter()
            make_steps(int(line))
            connection.sendall(f"{time.perf_counter() - start}\n".encode())


def repeated(step: Callable[[], object]) -> Callable[[int], None]:
    """Return a function that calls `step` a given number of times."""

    def make_steps(count: int) -> None:
        for _ in range(count):
            step()

    return make_steps
