"""Select the stacks that a worker reports, and determine from a stack whether it waits for other processes."""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping, Sequence

from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis._torch.thread_stacks import PACKAGE, STANDARD_LIBRARY, Frame
from paceline.diagnosis.stalls import stacks
from paceline.diagnosis.stalls.stacks import Stacks

IMPORTLIB = "<frozen importlib."
# The parts of Paceline in which the training thread blocks only on other processes.
WAITS = tuple(
    PACKAGE + part
    for part in (
        "training/backends/",
        "training/control/",
        "training/worker/preemption.py",
        "training/_torch/gloo_work.py",
        "diagnosis/_torch/collective_calls.py",
        "diagnosis/_torch/collective_waits.py",
        "base/transport/",
        "base/_torch/process_groups.py",
    )
)
DUMP_SIGNAL = signal.SIGWINCH  # It is harmless without a handler, and otherwise unused without a terminal.
DUMPED_THREAD = re.compile(r"(?:Current thread|Thread) 0x([0-9a-f]+) ")
DUMPED_FRAME = re.compile(r'  File "(.*)", line (\d+) in (.*)')


def select(threads: Mapping[int, Sequence[Frame]], training_thread: int) -> Stacks:
    """Return the training thread's stack, then the other distinct ones, without those of Paceline's own threads."""
    if training_thread not in threads:
        return ()
    others = [
        tuple(frames)
        for thread, frames in threads.items()
        if thread != training_thread and _files(frames) and not is_paceline(frames)
    ]
    return stacks.read([_shortened(frames) for frames in (threads[training_thread], *dict.fromkeys(others))])


def is_paceline(frames: Sequence[Frame]) -> bool:
    """Return True for the stack of one of Paceline's own threads."""
    return any(file.startswith(PACKAGE) for file in _files(frames)[-1:])


def _shortened(frames: Sequence[Frame]) -> list[Frame]:
    """Return a stack's innermost frames, without importlib's. The user's innermost frame is always kept."""
    frames = [frame for frame in frames if not frame[0].startswith(IMPORTLIB)]
    kept = frames[: stacks.MAX_FRAMES]
    own = thread_stacks.innermost_of_user(frames)
    if own is not None and own >= len(kept):
        kept[-1] = frames[own]
    return kept


def parse_dump(text: str) -> dict[int, list[Frame]]:
    """Parse the output of faulthandler into each thread's frames."""
    threads: dict[int, list[Frame]] = {}
    frames: list[Frame] = []
    for line in text.splitlines():
        if thread := DUMPED_THREAD.match(line):
            frames = threads.setdefault(int(thread[1], 16), [])
        elif frame := DUMPED_FRAME.fullmatch(line):
            frames.append((frame[1], int(frame[2]), frame[3]))
    return threads


def is_waiting(frames: Sequence[Frame], has_hidden_waits: bool) -> bool | None:
    """Return whether a thread waits for other processes, or None if that is unknown.

    With `has_hidden_waits`, any call of torch may hide a collective.
    """
    file = next(iter(_files(frames)), None)
    if file is None:
        return None
    if file.startswith(WAITS) or thread_stacks.is_collective(file):
        return True
    return None if has_hidden_waits and thread_stacks.is_in_torch(file) else False


def _files(frames: Sequence[Frame]) -> list[str]:
    """Return the frames' file names, without those of the standard library.

    A standard library function only blocks on behalf of its caller.
    """
    return [file for file, _, _ in frames if not file.startswith(STANDARD_LIBRARY) or "-packages/" in file]
