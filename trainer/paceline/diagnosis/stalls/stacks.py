"""A worker's Python stacks as bounded data and as text. They hold file names, lines and function names, no values."""

import re
from collections.abc import Iterable, Mapping
from itertools import takewhile
from pathlib import PurePath
from typing import Any

from paceline.base.terminal.text import printable
from paceline.diagnosis._torch.thread_stacks import Frame, is_users
from paceline_core.reporting.number_ranges import worker_names

Stack = tuple[Frame, ...]  # Innermost first.
Stacks = tuple[Stack, ...]  # The training thread's, then those of the script's other threads.
Group = tuple[list[int], Stacks]  # Workers with equal stacks in the training thread, and the first one's stacks.
MAX_THREADS = 8
MAX_FRAMES = 60
FILE_LENGTH = 200
FUNCTION_LENGTH = 100
MAX_LINE = 10**9
NO_STACK = "no stack: the process does not respond"
# A worker may have Paceline in another folder than the process that reads its stacks.
OWN_FRAME = re.compile(r"/paceline/(base|diagnosis|training|integrations|launch)/|/paceline/__init__\.py")
# The modules in which the training thread blocks only on these peers.
PEERS = (
    ("/paceline/training/control/client.py", "the control server"),
    ("/paceline/training/control/collectives/store_connection.py", "the control server"),
    ("/paceline/training/backends/parameter_server/client/exchange.py", "the parameter servers"),
    ("/paceline/training/backends/all_reduce/reducer.py", "the other workers"),
)


def read(data: Any) -> Stacks:
    """Validate stacks from an untrusted report, and return them truncated and printable.

    Raises TypeError or ValueError if they are malformed.
    """
    if not isinstance(data, (list, tuple)) or not all(isinstance(stack, (list, tuple)) for stack in data):
        raise TypeError("stacks must be lists of frames")
    return tuple(tuple(_frame(*frame) for frame in stack[:MAX_FRAMES]) for stack in data[:MAX_THREADS])


def _frame(file: Any, line: Any, function: Any) -> Frame:
    if not (isinstance(file, str) and isinstance(function, str) and type(line) is int and 0 <= line <= MAX_LINE):
        raise ValueError("a frame must be a file name, a line number and a function name")
    return printable(file[-FILE_LENGTH:]), line, printable(function, FUNCTION_LENGTH)


def grouped(by_worker: Mapping[int, Stacks]) -> list[Group]:
    """Group workers by their training thread's stack. The smallest group comes first, as it is the odd one out."""
    groups: dict[Stacks, Group] = {}
    for worker, stacks in sorted(by_worker.items()):
        groups.setdefault(stacks[:1], ([], stacks))[0].append(worker)
    return sorted(groups.values(), key=lambda group: len(group[0]))


def lines(groups: Iterable[Group]) -> list[str]:
    """Format each group as Python formats a traceback."""
    text = []
    for workers, stacks in groups:
        if not stacks:
            text.append(f"{worker_names(workers)}: {NO_STACK}")
        for index, stack in enumerate(stacks):
            title = f"another thread of worker-{workers[0]}" if index else worker_names(workers)
            text.append(f"{title} (most recent call last):")
            text += [f'  File "{file}", line {line}, in {function}' for file, line, function in reversed(stack)]
    return text


def one_line(group: Group, length: int) -> str:
    """Format the training thread's innermost frames in at most `length` characters."""
    workers, stacks = group
    calls = _calls(stacks[0] if stacks else ())
    text = f"{worker_names(workers)} in {' < '.join(calls)}" if calls else f"{worker_names(workers)}: {NO_STACK}"
    return text if len(text) <= length else f"{text[: length - 3]}..."


def _calls(stack: Stack) -> list[str]:
    """Format a stack's frames, leaving out Paceline's. If the thread waits inside Paceline, first say for whom."""
    below_script = takewhile(lambda frame: OWN_FRAME.search(frame[0]) or not is_users(frame[0]), stack)
    waits = [(index, peer) for index, frame in enumerate(below_script) for part, peer in PEERS if part in frame[0]]
    first, peer = waits[0] if waits else (0, "")
    shown = [frame for frame in stack[first:] if not OWN_FRAME.search(frame[0])]
    calls = [f"{function} ({PurePath(file).name}:{line})" for file, line, function in shown or stack[:1]]
    return [f"a wait for {peer}", *calls] if peer else calls
