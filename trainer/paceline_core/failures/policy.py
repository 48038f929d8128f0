"""The failure table: which failure is the root cause, whether it counts, and what follows from it.

A local run, `paceline observe`, a pod and the operator each turn what they have seen into `End` records. `decide` then
takes these steps:

1. The first row of `RULES` that matches an end says how likely it is the cause, whether it counts, and the action.
2. The root cause is the end with the strongest blame. Among equals, it is the earliest.
3. A replacement that is not possible becomes a restart.
4. The training fails instead if the run policy or the caller's `Policy` rules out the restart.

`paceline observe` and a pod only name the cause, so they stop after the second step.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from paceline_core.failures import repetition
from paceline_core.failures.ends import (
    BATCH_NEEDED,
    CHECKPOINT_SKIPPED,
    QUARANTINED,
    RESULTS_NOT_SAVED,
    SAVE_REJECTED,
    End,
)
from paceline_core.failures.repetition import Repetition
from paceline_core.failures.symptoms import HUNG
from paceline_core.spec import TrainingSpec

# These recur in every attempt. StoreRefused does not, because credentials may become valid again.
PERMANENT = ("ModelMismatch", "UsageError", "LaunchError", "WeightsDiffer", "NotFinite", RESULTS_NOT_SAVED)
NO_PROGRESS = "NoProgress"
FATAL_EXIT_CODE = "FatalExitCode"


class Blame(IntEnum):
    """The likelihood that a failure has caused the others that were seen with it, from highest to lowest."""

    LOST_SERVER = auto()
    DISRUPTION = auto()
    HARDWARE = auto()
    OWN = auto()
    VICTIM = auto()
    NONE = auto()


class Action(Enum):
    """The response to a failure."""

    CONTINUE = auto()  # The training does not need the process. The policy may replace it all the same.
    REPLACE = auto()  # Only this process, if the training can continue or wait for it. Otherwise, restart.
    RETRY = auto()  # Replace if the policy retries errors, and otherwise fail. No verdict has this action.
    RESTART = auto()  # All processes.
    FAIL = auto()
    WAIT = auto()  # The caller does not know yet whether a replacement is possible.


class Rule(NamedTuple):
    """One row of the failure table. If `counts` is True, the failure counts against `runPolicy.backoffLimit`."""

    matches: Callable[[End], bool]
    blame: Blame
    action: Action
    counts: bool


RULES = (
    Rule(lambda end: end.only_measures, Blame.NONE, Action.CONTINUE, counts=False),
    Rule(lambda end: end.is_disruption and end.replica.startswith("ps-"), Blame.LOST_SERVER, Action.RESTART, False),
    Rule(lambda end: end.is_disruption, Blame.DISRUPTION, Action.REPLACE, counts=False),
    # The first two happen once for each unusable checkpoint, and the third once for each process.
    Rule(lambda end: end.kind == CHECKPOINT_SKIPPED, Blame.DISRUPTION, Action.RESTART, counts=False),
    Rule(lambda end: end.process.error == SAVE_REJECTED, Blame.DISRUPTION, Action.RESTART, counts=False),
    Rule(lambda end: end.kind == BATCH_NEEDED, Blame.DISRUPTION, Action.REPLACE, counts=False),
    Rule(lambda end: end.is_hardware, Blame.HARDWARE, Action.REPLACE, counts=False),
    Rule(lambda end: end.is_victim, Blame.VICTIM, Action.REPLACE, counts=True),
    Rule(lambda end: end.kind in PERMANENT, Blame.OWN, Action.FAIL, counts=True),
    Rule(lambda end: end.is_killed or end.kind == QUARANTINED, Blame.OWN, Action.REPLACE, counts=True),
    Rule(lambda _: True, Blame.OWN, Action.RETRY, counts=True),
)


@dataclass(frozen=True)
class Policy:
    """The failure-handling options that differ between the operator and a local run.

    The defaults are the operator's.
    """

    retries_errors: bool = True  # In a cluster a node may be at fault, but on one machine the error would recur.
    counts_disruptions: bool = False  # A cluster expects them.
    free_faults: int = 8  # More hardware faults within a day count. A local run has no other node, so all count.
    can_restart: bool = True  # A local run does not repeat a training from its beginning.
    replaces_victims: bool = True  # Only the operator waits to see whether the peer that a worker lost is still there.
    replaces_unneeded: bool = True  # A local run has no backoff, which would slow a process that keeps failing.


@dataclass(frozen=True)
class History:
    """A training's history before these failures. Times are seconds on the caller's clock."""

    now: float = 0.0
    restarts: int = 0  # Those that have counted.
    replaced_at: float | None = None  # When a process of this attempt was last replaced.
    repetition: Repetition | None = None
    faults: int = 0  # The hardware faults of the last day.
    has_stepped: bool = False  # Any attempt has made a step.


@dataclass(frozen=True)
class FailureVerdict:
    """The decision about failures that were seen together: which is the root cause, and what to do."""

    cause: End
    others: Sequence[End]  # From the most to the least likely cause.
    action: Action
    counts: bool
    repetition: Repetition | None  # For the next history.
    why: str = ""  # If the training fails: a sentence without a full stop.
    reason: str = ""  # NO_PROGRESS or FATAL_EXIT_CODE, if the run policy takes the failure for a bug.
    restart_may_help: bool = True

    @property
    def victims(self) -> list[End]:
        """Return the failures other than the root cause that happened only because another process failed."""
        return [end for end in self.others if end.is_victim]


def rule_of(end: End) -> Rule:
    """Return the first rule in `RULES` that matches a failure."""
    return next(rule for rule in RULES if rule.matches(end))


def by_blame(ends: Iterable[End]) -> list[End]:
    """Sort failures by how likely each is the root cause, the most likely first.

    Failures with equal blame are sorted by time. At equal times, a kill comes first, because it rarely follows from
    another failure. A bare exit code often does, so it comes after an exception. Remaining ties are broken by the lower
    step, and then by the given order.
    """

    def order(end: End) -> tuple[Blame, float, bool, bool, int]:
        time = math.inf if end.time is None else end.time
        return rule_of(end).blame, time, not end.is_killed, not end.process.error, end.step or 0

    return sorted(ends, key=order)


def decide(
    ends: Iterable[End],
    spec: TrainingSpec,
    policy: Policy,
    history: History,
    is_replaceable: Callable[[End], bool | None] = lambda _: False,
) -> FailureVerdict:
    """Return the verdict on one or more failures.

    `is_replaceable` says whether the training could take a replacement for the cause, or None if that is not known
    yet. It can be slow, so it is called only if the answer matters.
    """
    cause, *others = ordered = by_blame(ends)
    rule = rule_of(cause)
    counts = _counts(cause, policy, history)
    repeated = history.repetition
    if counts and not cause.is_victim:
        repeated = repetition.after_failure(spec, repeated, cause, history.now)
    verdict = FailureVerdict(cause, others, rule.action, counts, repeated)
    hopeless = replace(verdict, action=Action.FAIL, restart_may_help=False)
    if why := _fatal_exit_code(spec, ordered):
        return replace(hopeless, why=why, reason=FATAL_EXIT_CODE)
    if repeated is not history.repetition:
        why = repetition.of_mistake(repeated, cause, history.has_stepped)
        if why := why or repetition.without_progress(spec, repeated, history.now):
            return replace(hopeless, why=why, reason=NO_PROGRESS)
    retries = policy.retries_errors or (cause.kind == HUNG and spec.run_policy.stall_timeout_seconds is not None)
    if rule.action is Action.FAIL or (rule.action is Action.RETRY and not retries):
        return replace(hopeless, why="A restart would fail in the same way")
    if rule.action is Action.CONTINUE and policy.replaces_unneeded:
        return replace(verdict, action=Action.REPLACE)
    if rule.action in (Action.REPLACE, Action.RETRY):
        is_alone = _may_be_replaced(cause, spec, policy) and is_replaceable(cause)
        if is_alone is None:
            return replace(verdict, action=Action.WAIT)
        # Replacing a replacement counts, or it might never end.
        is_free = _follows_from_loss(cause, spec, history) and not (is_alone and cause.is_replacement)
        verdict = replace(verdict, action=Action.REPLACE if is_alone else Action.RESTART, counts=counts and not is_free)
    limit = spec.run_policy.backoff_limit
    if verdict.counts and history.restarts >= limit:
        why = f"The limit of {limit} {'restart' if limit == 1 else 'restarts'} (runPolicy.backoffLimit) was reached"
        return replace(verdict, action=Action.FAIL, why=why)
    # The other failures that never count happen only while a training resumes, so it has a checkpoint.
    may_lack_checkpoint = rule.counts or cause.is_disruption or cause.is_hardware
    if verdict.action is Action.RESTART and not policy.can_restart and may_lack_checkpoint:
        return replace(verdict, action=Action.FAIL, why="There is no checkpoint to restart from")
    return verdict


def _counts(cause: End, policy: Policy, history: History) -> bool:
    if cause.is_excused:
        return False
    if cause.is_hardware:
        return history.faults >= policy.free_faults
    return rule_of(cause).counts or (cause.is_disruption and policy.counts_disruptions)


def _fatal_exit_code(spec: TrainingSpec, ordered: Sequence[End]) -> str:
    """Return why the training must fail, if a worker exited with a code in `runPolicy.failOnExitCodes`, or "".

    Only a worker's own failure counts, and not one that a peer, the cluster or hardware caused.
    """
    for end in ordered:
        codes = [code for code in (*end.rank_codes, end.code) if code in spec.run_policy.fail_on_exit_codes]
        if end.is_worker and codes and rule_of(end).blame is Blame.OWN:
            whose = "" if end is ordered[0] else f" of {end.replica}"
            return f"The exit code {codes[0]}{whose} is in runPolicy.failOnExitCodes"
    return ""


def _may_be_replaced(end: End, spec: TrainingSpec, policy: Policy) -> bool:
    """Return True unless the way in which the process failed shows that replacing only it would not help."""
    if not end.is_worker:
        return not end.has_reported  # For example, a coordinator has found that the workers' weights differ.
    if end.is_victim and spec.knobs.replacement_resumes_step:
        return False  # The others wait for a different worker.
    return policy.replaces_victims or not (end.is_victim and end.lost_peer)


def _follows_from_loss(end: End, spec: TrainingSpec, history: History) -> bool:
    """Return True if a failure is the consequence of an earlier replacement in this attempt, and so is not counted.

    A replacement can turn out to be impossible, which the processes report as a lost peer. They wait for it to join,
    and then for its step, so a later failure is a new one. Every attempt starts without replacements, so a script that
    keeps failing still reaches the limit.
    """
    longest_wait = spec.run_policy.start_timeout_seconds + spec.gradients.timeout_seconds
    return end.lost_peer and history.replaced_at is not None and history.now - history.replaced_at <= longest_wait
