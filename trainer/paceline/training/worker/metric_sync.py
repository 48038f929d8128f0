"""Warn if a torchmetrics metric waits for workers that never join it, or covers only one worker's data.

torchmetrics combines the workers' states whenever torch.distributed is initialized: in a ring, but not with parameter
servers. Only the script knows which workers evaluate, so Paceline suggests the fix and changes no value.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from paceline.base.terminal import script_warnings
from paceline.diagnosis.probe import failure
from paceline_core.lifecycle.launch import ProcessSettings

WAIT_SECONDS = 10.0  # Until a worker that waits in compute() says why.
WAITS = (
    "%s.compute() of torchmetrics waits for all workers, and not all have called it; to evaluate on one worker only, "
    "create the metric with sync_on_compute=False"
)
ONE_WORKER = (
    "%s.compute() of torchmetrics covers only one worker's data, because torch.distributed is not initialized; to "
    "combine all workers' data, create the metric with dist_sync_fn=lambda tensor, group: paceline.all_gather(tensor) "
    "and distributed_available_fn=lambda: True, and otherwise with sync_on_compute=False"
)
_warn_once = script_warnings.WarnOnce()


@contextmanager
def watched(launch: ProcessSettings, metric: str, is_distributed: bool) -> Iterator[None]:
    """Return a context around a metric's synchronization that warns if it blocks, or covers only one worker."""
    if not is_distributed or launch.world_size == 1:
        if launch.ordinal == 1:  # So the script does not evaluate on rank 0 only.
            _warn_once(ONE_WORKER, metric)
        yield
        return
    timer = threading.Timer(min(WAIT_SECONDS, launch.step_limit / 2), _warn_once, (WAITS, metric))
    timer.daemon = True
    timer.start()
    try:
        yield
    except Exception as error:
        if failure.describe(error)["victim"]:  # The others may have ended without evaluating.
            _warn_once(WAITS, metric)
        raise
    finally:
        timer.cancel()
