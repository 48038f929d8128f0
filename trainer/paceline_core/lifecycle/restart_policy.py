"""The restart decisions that the operator and `paceline run` share. Where they differ, an argument says so.

A failure's `kind` is the exception class name in its termination message, or "" if the process wrote none.
"""

from collections.abc import Callable

from paceline_core import errors
from paceline_core.spec import TrainingSpec

QUARANTINED = errors.WorkerQuarantined.__name__
BATCH_NEEDED = errors.BatchNeeded.__name__
DECLARED_LOST = errors.PlaceTaken.__name__
CHECKPOINT_SKIPPED = errors.CheckpointSkipped.__name__
RESULTS_NOT_SAVED = errors.ResultsNotSaved.__name__
COMMAND_FAILED = "CommandFailed"  # With the launcher Command. The message is a whole explanation.
NEEDS_REPLACEMENT = (QUARANTINED, BATCH_NEEDED, DECLARED_LOST)  # The worker exited in order to be replaced.
# These recur in every attempt. StoreRefused does not, because credentials may become valid again.
PERMANENT = ("ModelMismatch", "UsageError", "LaunchError", "WeightsDiffer", "NotFinite", RESULTS_NOT_SAVED)
ABORTED = 134  # The exit code for SIGABRT, with which NCCL ends a worker when another one is lost.


def is_permanent(kind: str, *, retry_errors: bool) -> bool:
    """Return True if this error rules out a restart. A cluster retries most errors, as a node may be at fault."""
    return kind in PERMANENT if retry_errors else kind not in (BATCH_NEEDED, CHECKPOINT_SKIPPED)


def is_counted(kind: str, *, count_disruptions: bool) -> bool:
    """Return True if this failure counts against the limit. A cluster expects disruptions and does not count them.

    BatchNeeded never counts: each process restarts once and gets dry-run batches from then on. Nor does
    CheckpointSkipped, which happens once for each checkpoint.
    """
    return kind not in (BATCH_NEEDED, CHECKPOINT_SKIPPED) and (count_disruptions or kind != DECLARED_LOST)


def follows_from_loss(spec: TrainingSpec, *, lost_a_peer: bool, seconds_since_replacement: float | None) -> bool:
    """Return True if a failure belongs to an earlier loss in this attempt, and so does not count by itself.

    A replacement can turn out to be impossible, which the processes report as a lost peer. They wait for it to join,
    and then for its step, so a later failure is a new one. Every attempt starts without replacements, so a script that
    keeps failing still reaches the limit.
    """
    longest_wait = spec.run_policy.start_timeout_seconds + spec.gradients.timeout_seconds
    return lost_a_peer and seconds_since_replacement is not None and seconds_since_replacement <= longest_wait


def exceeds_limit(spec: TrainingSpec, restarts: int) -> bool:
    """Return True if this many counted restarts are more than the training allows."""
    return restarts > spec.run_policy.backoff_limit


def replaces_worker_alone(
    spec: TrainingSpec, *, servers_continue: bool, peer_runs: Callable[[], bool], has_snapshot: Callable[[], bool]
) -> bool:
    """Return True to replace only the lost worker. The queries can be slow, so they are made only if needed."""
    if not spec.replaces_alone or not servers_continue:
        return False
    knobs = spec.knobs
    if not knobs.replacement_resumes_step:
        return True
    return (not knobs.held_by_workers or peer_runs()) and has_snapshot()
