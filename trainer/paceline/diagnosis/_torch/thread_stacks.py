"""Read the stacks of this process's threads, and recognize the frames in which a script waits for other workers.

`paceline_start_lines.py` loads this file before a script starts, so it must import nothing from Paceline.
"""

from __future__ import annotations

import dis
import gc
import os
import re
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain, repeat, takewhile
from operator import attrgetter, methodcaller
from pathlib import PurePath
from types import CodeType, FrameType
from typing import Any

Frame = tuple[str, int, str]  # File, line and function.
Position = tuple[CodeType, int, dict[str, Any]]  # A frame's code, offset and globals.
POSITION = attrgetter("f_code", "f_lasti", "f_globals")
CALL = methodcaller("__call__")
WRAPPERS = str(PurePath(__file__).with_name("entry_points.py"))  # Stacks leave these frames out.
# Modules of torch in which a thread blocks only on a collective.
COLLECTIVES = (
    "torch/distributed/distributed_c10d.py",
    "torch/distributed/_functional_collectives.py",
    "torch/distributed/utils.py",
    "torch/nn/parallel/distributed.py",
)
# torch may also be in a source checkout, or in a mounted folder.
LIBRARY = re.compile(
    r"-packages/|/torch/(_|(autograd|cuda|distributed|nn|optim|utils)/)|/lib(64)?/python3|^<(?!string>)|/bin/[^/.]+$"
)
# The files and functions in which a launcher stays while its ranks run.
LAUNCHERS = (
    ("torch/distributed/run.py", ("<module>", "main", "run")),
    ("torch/distributed/launcher/api.py", ("launch_agent",)),
    ("torch/multiprocessing/spawn.py", ("start_processes", "join")),
    ("accelerate/commands/launch.py", ("launch_command",)),
    ("deepspeed/launcher/runner.py", ("main",)),
    ("deepspeed/launcher/launch.py", ("main",)),
)
RENDEZVOUS = ("_rendezvous", "get_rendezvous_handler")  # The second connects to the store of the c10d backend.
PACKAGE = f"{PurePath(__file__).parents[2]}/"
STANDARD_LIBRARY = (f"{sysconfig.get_path('stdlib')}/", "<frozen ")
NO_FILE = "<string>"
AWAITS_BATCH = "_try_get_data"
# The names under which users know these functions of torch.
CALLS = {
    "_engine_run_backward": "backward",
    "backward": "backward",
    "_call_impl": "forward",
    AWAITS_BATCH: "a process of its DataLoader",
}
MAX_FILES = 1024
_other_files: set[str] = set()  # Those that hold neither the user's code nor torch's collectives.


def of_all_threads() -> dict[int, list[Frame]]:
    """Return each thread's frames, innermost first, by thread identifier."""
    return {
        thread: [(code.co_filename, line_at(code, offset), code.co_name) for code, offset, _ in positions(thread)]
        for thread in _list_atomically(chain.from_iterable(map(CALL, [sys._current_frames])))
    }


def positions(thread: int) -> list[Position]:
    """Return the positions of a thread's frames, innermost first."""
    # This is a lazy form of `frame = sys._current_frames().get(thread); while frame: ...; frame = frame.f_back`.
    # It must consist of iterators that are written in C; `_list_atomically` explains why.
    current_frames = map(CALL, [sys._current_frames])
    innermost = map(methodcaller("get", thread), current_frames)
    innermost_and_callers = accumulate(chain(innermost, repeat("f_back")), getattr)
    frames = takewhile(bool, innermost_and_callers)
    return [each for each in _list_atomically(map(POSITION, frames)) if each[0].co_filename != WRAPPERS]


def _list_atomically(values: Iterator[Any]) -> list[Any]:
    """Exhaust an iterator that runs no Python code, so that no other thread runs while it holds a frame.

    A held frame keeps its function's locals after the return, and they are then freed in the wrong thread. torch
    restores thread-local state in the destructors of such locals, for example when it prints a tensor.
    """
    # Python 3.11 can also deadlock if it collects garbage while it creates frame objects:
    # https://github.com/python/cpython/issues/106883
    pauses_collector = sys.version_info < (3, 12) and gc.isenabled()
    if pauses_collector:
        gc.disable()
    try:
        return list(values)
    finally:
        if pauses_collector:
            gc.enable()


def line_at(code: CodeType, offset: int) -> int:
    """Return the line of an instruction."""
    if sys.version_info >= (3, 10):
        lines = (line for start, end, line in code.co_lines() if start <= offset < end)
    else:
        lines = (line for start, line in reversed(list(dis.findlinestarts(code))) if start <= offset)
    return next(lines, None) or code.co_firstlineno


def innermost_of_user(frames: Sequence[Frame]) -> int | None:
    """Return the index of the innermost frame of the user's code, or None if there is none.

    Code without a file counts only if the user has no file in the stack, as under `python -c`. Otherwise a library
    has generated it, like the `__init__` of a dataclass.
    """
    own = [index for index, (file, _, _) in enumerate(frames) if is_users(file)]
    return min(own, key=lambda index: frames[index][0] == NO_FILE, default=None)


def line_and_call(frames: Sequence[Frame]) -> tuple[str, str]:
    """Return the innermost `file:line` of the user's code, and the name of the call that the thread waits in.

    Without a frame of the user's, the innermost frame is used. Either result is "" if it is unknown.
    """
    own = innermost_of_user(frames)
    below = frames[:own]
    calls = [CALLS[function] for _, _, function in frames if function == AWAITS_BATCH]
    calls += [function for file, _, function in reversed(below) if file.endswith(COLLECTIVES[:2])]
    calls += [CALLS[function] for _, _, function in below if function in CALLS]
    lines = [f"{PurePath(file).name[-80:]}:{line}" for file, line, _ in frames[own:]]
    return next(iter(lines), ""), next(iter(calls), "")


def calling_line() -> str:
    """Return the innermost line of the user's code in this thread, or "" if there is none."""
    return calling_line_and_collective()[0]


def calling_line_and_collective() -> tuple[str, str]:
    """Return that line, and the name of the outermost function of torch.distributed below it. Either may be ""."""
    collective = ""
    without_file = None
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if (file := frame.f_code.co_filename) in _other_files:  # Each step takes this path for most frames.
            pass
        elif file == NO_FILE:  # As in `innermost_of_user`, it counts only if no file does.
            without_file = without_file or (_line_name(NO_FILE, frame.f_lineno), collective)
        elif is_users(file):
            return _line_name(file, frame.f_lineno), collective
        elif file.endswith(COLLECTIVES[0]):
            collective = frame.f_code.co_name
        elif len(_other_files) < MAX_FILES:
            _other_files.add(file)
        frame = frame.f_back
    return without_file or ("", collective)


@lru_cache(maxsize=1024)
def _line_name(file: str, line: int) -> str:
    name = "".join(each if each.isprintable() else "?" for each in os.path.basename(file)[-80:])
    return f"{name}:{line}"


def arguments_of(thread: int, function: str, names: Sequence[str]) -> list[object]:
    """Return the local variables `names` from a thread's innermost call of the collective `function`.

    Return an empty list if the thread is not in such a call.
    """
    innermost = map(methodcaller("get", thread), map(CALL, [sys._current_frames]))
    frames = takewhile(bool, accumulate(chain(innermost, repeat("f_back")), getattr))
    for frame in _list_atomically(frames):
        if frame.f_code.co_name == function and is_collective(frame.f_code.co_filename):
            return [frame.f_locals.get(name) for name in names]
    return []


@lru_cache(maxsize=1024)
def is_users(file: str) -> bool:
    """Return True if this file is the user's own code, and not a library's."""
    return file.startswith(f"{PACKAGE}examples/") or not (LIBRARY.search(file) or file.startswith(PACKAGE))


def is_collective(file: str) -> bool:
    """Return True if a thread that is blocked in this file waits for a collective."""
    return file.endswith(COLLECTIVES)


def is_in_launcher(frames: Sequence[Frame]) -> bool:
    """Return True for the stack of a process that starts ranks, as torchrun and torch.multiprocessing.spawn do."""
    return any(file.endswith(name) and function in names for file, _, function in frames for name, names in LAUNCHERS)


def is_in_rendezvous(frames: Sequence[Frame]) -> bool:
    """Return True for the stack of a launcher that waits for the other nodes."""
    return any(function in RENDEZVOUS for _, _, function in frames)


def is_receiving_batch(frames: Sequence[Frame]) -> bool:
    """Return True for the stack of a process that fetches a batch's shared memory from a process of its DataLoader."""
    return {AWAITS_BATCH, "rebuild_storage_fd"} <= {function for _, _, function in frames}


def is_in_torch(file: str) -> bool:
    """Return True if this file belongs to torch."""
    return "torch" in PurePath(file).parts
