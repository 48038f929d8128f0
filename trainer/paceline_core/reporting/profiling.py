"""The contract between `paceline profile` and a worker's /profile page.

The client chooses a random ID that it signs (`signatures.profile_id`), and sends these queries:

* `id=ID&steps=N` requests a profile, and is repeated to poll it. The answer has its `state`, the steps `recorded` so
  far, the worker's last `step`, an `error` if it has failed, and the number of the trace's `parts` once it is done.
* `id=ID&part=N` fetches one part of the trace, as `data`: gzipped, and then in base64.
* `id=ID` alone ends the request, and discards its trace.

Under the launcher Command, the page is the pod's, and each query begins with `rank=R&`.
"""

from paceline_core.backports import StrEnum

PAGE = "profile"
DEFAULT_STEPS = 5
MAX_STEPS = 100
MAX_SECONDS = 30.0  # After this long, recording stops at the next step or evaluation batch.
MAX_BYTES = 256 << 20
PART_BYTES = 8 << 20
REST_FACTOR = 10  # After a trace that took a worker 1 s to export, the next one waits for 10 s.
ABANDONED_SECONDS = 60.0  # A request that has not been polled for this long is ended.


class ProfileState(StrEnum):
    """The state of a request for a profile."""

    BUSY = "busy"  # It was refused, because another request is open.
    RESTING = "resting"  # It waits, to limit the share of time that profiles can take from the training.
    WAITING = "waiting"  # Recording starts when the current step ends.
    RECORDING = "recording"
    EXPORTING = "exporting"
    DONE = "done"
    FAILED = "failed"
