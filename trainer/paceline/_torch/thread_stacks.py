"""Read the stacks of this process's threads, and recognize the frames in which a script waits for other workers."""

import sys
from pathlib import PurePath
from types import FrameType

Frame = tuple[str, int, str]  # File, line and function.
# Modules of torch in which a thread blocks only on a collective.
COLLECTIVES = (
    "torch/distributed/distributed_c10d.py",
    "torch/distributed/_functional_collectives.py",
    "torch/distributed/utils.py",
    "torch/nn/parallel/distributed.py",
)


def of_all_threads() -> dict[int, list[Frame]]:
    """Return each thread's frames, innermost first, by thread identifier."""
    return {thread: _frames(frame) for thread, frame in sys._current_frames().items()}


def _frames(frame: FrameType | None) -> list[Frame]:
    frames = []
    while frame is not None:
        if not frame.f_code.co_filename.endswith("paceline/_torch/entry_points.py"):
            frames.append((frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name))
        frame = frame.f_back
    return frames


def is_collective(file: str) -> bool:
    """Return True if a thread that is blocked in this file waits for a collective."""
    return file.endswith(COLLECTIVES)


def is_in_torch(file: str) -> bool:
    """Return True if this file belongs to torch."""
    return "torch" in PurePath(file).parts
