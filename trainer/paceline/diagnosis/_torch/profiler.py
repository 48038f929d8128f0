"""Share torch.profiler with the script. A process has one profiling session, and a new one cancels the old."""

import os
from functools import cache

from torch.profiler import profile

from paceline.base._torch import compat

IS_ENABLED = "torch.autograd:_profiler_enabled"  # In the calling thread.
# Each torch.profiler.profile adds an entry here when it is created, and removes it at the end of its `with` block.
STEP_COUNTS = "torch.autograd.profiler:KinetoStepTracker._step_dict"
ENABLE_RECORDING = "torch.autograd:_enable_record_function"
FEATURE = "paceline profile"


def is_recording() -> bool:
    """Return True if any profiler is recording the calling thread."""
    return bool(compat.required(IS_ENABLED, FEATURE)())


def script_has_profiler() -> bool:
    """Return True if the script has created a profiler that may record, now or later in its schedule."""
    return bool(compat.required(STEP_COUNTS, FEATURE))


def start() -> profile:
    """Start recording the calling thread, which must also stop it. The script must have no profiler."""
    _exclude_forked_processes()
    profiler = profile()
    compat.required(STEP_COUNTS, FEATURE).clear()  # An entry is now always the script's.
    profiler.start()
    return profiler


@cache
def _exclude_forked_processes() -> None:
    """Keep a DataLoader worker that is forked during a recording from collecting events for the rest of its life."""
    enable_recording = compat.required(ENABLE_RECORDING, FEATURE)

    def forked() -> None:
        if is_recording():
            enable_recording(False)

    os.register_at_fork(after_in_child=forked)
