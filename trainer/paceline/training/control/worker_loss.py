"""Handle a lost worker on the control server.

1. `Membership` declares a worker lost once its connections have been closed for the grace period, or at once if its
   process is seen to have exited.
2. `respond` chooses the cheapest safe `Response`, and `poll` carries it out.
3. The supervisor, which is `paceline run` or the operator, sees the exit or reads the loss in /status. It starts a
   replacement if the servers are still running, and otherwise restarts all (paceline_core/failures/policy.py).
4. When the replacement connects, `admission` decides whether it can resume. It then fetches the lost worker's snapshot
   and replays the steps since (recovery/resume.py). In a ring, all workers first form a new group.
5. If no replacement arrives, `poll` drops the worker as far as workers.minReplicas allows, and otherwise fails the
   training at the startup timeout.

Everything above `LossHandling` is pure.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from paceline.training.control.member import Member, ScriptActivity
from paceline.training.control.membership import SILENT_END, Membership
from paceline_core.errors import PeerLost
from paceline_core.knobs import Knobs

# A replacement may replay this many steps, or as many as took this long.
MAX_REPLAY_STEPS = 2
MAX_REPLAY_SECONDS = 60.0
log = logging.getLogger("paceline")


class Response(Enum):
    """The training's response to a lost worker."""

    RESTART_ALL = auto()  # The attempt fails, and all processes restart from the newest checkpoint.
    WAIT = auto()  # The others wait, and a replacement resumes at the same step.
    CONTINUE = auto()  # The others keep training, and a replacement joins them later.


class Admission(Enum):
    """The training's response to a replacement that has connected."""

    RESTART_ALL = auto()
    JOIN = auto()  # Nobody depends on its position, so it may start wherever it can.
    RESUME = auto()  # It continues where the lost worker was, which the others may have waited for.


@dataclass(frozen=True)
class Situation:
    """The facts about the whole training that decide how a lost worker is handled."""

    knobs: Knobs
    is_supervised: bool  # A lost worker gets a replacement.
    follows_recording: bool  # The run replays a recorded order of updates, which has no room for a replacement.
    version: int  # The number of updates.
    updated: float  # When the last one was made (time.monotonic).
    has_gathered: bool  # Workers have made a collective call.
    can_replay_calls: bool  # The results of all such calls are cached.
    servers_end: bool  # A server is terminating, so the whole training will restart.

    @property
    def replaces(self) -> bool:
        """Return True if lost workers can be replaced in this run."""
        return self.is_supervised and not self.follows_recording


def respond(member: Member, situation: Situation) -> Response:
    """Choose the response to the loss of a worker."""
    knobs = situation.knobs
    # With parameter servers, an unsupervised worker may reconnect by itself. A broken ring cannot wait for that.
    if not knobs.replaces_alone or member.is_irreplaceable or (knobs.held_by_workers and not situation.is_supervised):
        return Response.RESTART_ALL
    if not knobs.waits_for_all:
        return Response.CONTINUE
    return Response.WAIT if can_resume(member, situation) else Response.RESTART_ALL


def can_resume(member: Member, situation: Situation) -> bool:
    """Return True if a replacement can reach this worker's position without a long replay."""
    if not situation.can_replay_calls or situation.servers_end:  # The others would have to repeat those calls.
        return False
    if member.is_irreplaceable:
        return False
    if not member.has_started or has_done_nothing(member, situation):
        return True
    snapshot = member.snapshot
    if snapshot is None or member.activity is ScriptActivity.FINISHED:
        return False
    if member.is_left_out:  # Its replay stopped growing when it was dropped.
        return True
    is_recent = situation.updated - snapshot.stored <= MAX_REPLAY_SECONDS
    return is_recent or situation.version - snapshot.step <= MAX_REPLAY_STEPS


def has_done_nothing(member: Member, situation: Situation) -> bool:
    """Return True if a replacement can start from scratch, because the worker was still preparing its first step.

    That is never so in a ring, where not all work is reported, or if the others continue at once, because they need the
    worker's snapshot.
    """
    knobs = situation.knobs
    may_start = situation.replaces and not (knobs.held_by_workers or knobs.continues_immediately)
    return may_start and member.snapshot is None and not member.has_pushed


def can_quarantine(member: Member, situation: Situation) -> bool:
    """Return True if a worker may be quarantined (ended on purpose), because it could be replaced individually."""
    if not situation.replaces or situation.servers_end:
        return False
    return not situation.knobs.waits_for_all or can_resume(member, situation)


def admission(member: Member, situation: Situation, has_snapshot: bool) -> Admission:
    """Decide on a replacement that has connected. `has_snapshot` means that one is stored for it."""
    if not member.has_started:  # The previous process had not started either.
        return Admission.JOIN
    keeps_up_with_calls = not situation.has_gathered or (situation.can_replay_calls and has_snapshot)
    if not situation.knobs.waits_for_all and keeps_up_with_calls:
        return Admission.JOIN
    if (has_snapshot or has_done_nothing(member, situation)) and can_resume(member, situation):
        return Admission.RESUME
    return Admission.RESTART_ALL


def lost(worker: int) -> PeerLost:
    """Return the error for a lost worker that the others cannot continue without."""
    return PeerLost(f"worker-{worker} was lost: its connections broke and it did not come back; {SILENT_END}")


class LossHandling(Protocol):
    """The interface for the parts of handling a lost worker that differ between parameter servers and a ring."""

    def newly_lost(self) -> list[int]:
        """Declare workers lost, with the grace periods that suit the topology, and return them."""

    def loss_error(self, worker: int) -> PeerLost:
        """Return the error with which the loss of a worker fails the training."""

    def survive_loss(self, worker: int, response: Response) -> None:
        """Prepare the other workers to wait for a replacement, or to continue."""

    def drop_lost(self, minimum: int) -> list[int]:
        """Have the others continue without lost workers while `minimum` remain, and return those that were dropped."""


def poll(membership: Membership, situation: Callable[[], Situation], topology: LossHandling) -> None:
    """Handle lost workers. The server's main thread calls this regularly. Raises PeerLost to restart all."""
    knobs = situation().knobs
    for worker in topology.newly_lost():
        response = respond(membership.members[worker], situation())
        if response is Response.RESTART_ALL:
            raise topology.loss_error(worker)
        membership.announce_lost(worker, membership.incarnation(worker))
        if worker not in membership.dropped:  # Otherwise it was a replacement that had not joined yet.
            others = "wait for its replacement" if response is Response.WAIT else "continue without it"
            log.warning("%s; the others %s", lost(worker), others)
        topology.survive_loss(worker, response)
    for worker in topology.drop_lost(knobs.minimum) if knobs.minimum is not None else ():
        log.warning("worker-%d: the others continue without it until its replacement joins", worker)
    if knobs.waits_for_all and (late := membership.not_replaced()):
        raise lost(late[0])
