"""Describe a job whose ranks have not begun training: which have joined, which are missing, and at which lines. Pure.

A long start is not a failure, because downloads and compilation take time, so the messages only state facts. They
contain no durations, so that they change only when something happens.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import auto

from paceline_core import statements
from paceline_core.backports import StrEnum
from paceline_core.failures.states import Idle
from paceline_core.reporting.number_ranges import worker_names
from paceline_core.statements import Statement

LISTED = 4  # Groups of ranks in a sentence.
NO_PROCESS = "no rank has started, and Paceline has seen no process of the command import torch"
CHECK_NODES = "check that each node runs the command with the same --nnodes and address, and a --node-rank of its own"
JOINED = "ranks have joined the process group"
NO_RENDEZVOUS = f"no rank has started, because the launcher waits in its rendezvous for the other nodes; {CHECK_NODES}"


class StartStage(StrEnum):
    """A stage of a process's startup, before it trains."""

    RENDEZVOUS = auto()  # It is a launcher that waits for the other nodes.
    LAUNCHER = auto()  # It is a launcher that does anything else.
    ALONE = auto()  # It has not called init_process_group.
    JOINING = auto()
    JOINED = auto()


@dataclass(frozen=True)
class Starting:
    """A process that has imported torch, and has neither made a step nor created a DDP model."""

    stage: str
    rank: int | None  # None for a launcher, and for a process that no launcher has given a rank.
    world_size: int | None
    position: Idle
    node: str = ""


@dataclass(frozen=True)
class AwaitedGroup:
    """The evidence about a process group that some ranks wait for."""

    sizes: Sequence[int] = ()  # The world sizes that its ranks have, in ascending order.
    joined: int = 0
    unseen: Sequence[int] = ()  # The ranks that no process is known to have.
    repeated: Sequence[int] = ()  # Those that several have.
    unranked: Sequence[str] = ()  # The line of each process that has no rank yet, and may get an unseen one.

    @property
    def absent(self) -> str:
        """Return a clause that names the ranks for which no process has been seen."""
        verb = "has" if len(self.unseen) == 1 else "have"
        return f"{worker_names(self.unseen)} {verb} not started, as far as Paceline can see"

    @property
    def bounds(self) -> str:
        """Format the range of the ranks' world sizes, as in "from 2 to 8"."""
        return f"from {self.sizes[0]:,} to {self.sizes[-1]:,}"


HINTS: tuple[Statement[AwaitedGroup], ...] = (
    Statement("the ranks disagree about the world size, {0.bounds}", lambda group: len(group.sizes) > 1),
    Statement("several processes have rank {0.repeated[0]}; give each a rank of its own", lambda group: group.repeated),
    Statement(
        "a process without a rank is at {0.unranked[0]}, and may yet join",
        lambda group: 0 < len(group.unseen) <= len(group.unranked),
    ),
    Statement(
        "{0.absent}; it sees a process once that has imported torch, on a machine that shares the run folder. If no "
        "more are to come, check the world size against the processes that the launcher starts",
        lambda group: group.unseen,
    ),
    Statement(
        "check that all have the same MASTER_ADDR and MASTER_PORT, and can reach each other",
        lambda group: group.joined in group.sizes,
    ),
)


def describe(processes: Sequence[Starting], training: Collection[int] = ()) -> str:
    """Return a sentence that says what a starting job is waiting for. `training` are the ranks that already train."""
    ranks = [each for each in processes if each.rank is not None]
    if ranks:
        return who_is_missing(processes, training) or f"no rank has trained yet: {_positions(ranks)}"
    if any(each.stage == StartStage.RENDEZVOUS for each in processes):
        return NO_RENDEZVOUS
    if scripts := [each for each in processes if each.stage != StartStage.LAUNCHER]:
        return f"the training has not begun: the script is at {scripts[-1].position.line}"
    return "no rank has started, although the launcher is running" if processes else NO_PROCESS


def waits_for_peers(sentence: str) -> bool:
    """Return True if a sentence of `describe` says that ranks or launchers wait for others to connect."""
    return JOINED in sentence or NO_RENDEZVOUS in sentence


def who_is_missing(processes: Sequence[Starting], training: Collection[int] = ()) -> str | None:
    """Describe which ranks have joined the process group and which are missing, or return None if none is joining."""
    ranks = [each for each in processes if each.rank is not None]
    joining = [each for each in ranks if each.stage == StartStage.JOINING]
    if not joining:
        return None
    callers = [each for each in ranks if each.stage != StartStage.ALONE]
    sizes = sorted({each.world_size or 1 for each in callers})
    joined = {each.rank for each in callers} | set(training)
    group = AwaitedGroup(
        sizes,
        len(joined),
        sorted(set(range(sizes[-1])) - {each.rank for each in ranks} - joined),
        sorted(rank for rank, count in Counter(each.rank or 0 for each in callers).items() if count > 1),
        [each.position.line for each in processes if each.rank is None and each.stage == StartStage.ALONE],
    )
    seen = f"{len(joined):,} of {sizes[-1]:,} {JOINED}: {_positions(ranks)}"
    return "; ".join(filter(None, (seen, statements.first(HINTS, group))))


def _positions(ranks: Sequence[Starting]) -> str:
    """Describe which line each rank is at. Ranks that are not waiting come first, because they may be the cause."""
    groups = defaultdict[tuple[bool, str, str], set[int]](set)
    for each in ranks:
        groups[bool(each.position.waiting), each.position.call, each.position.line].add(each.rank or 0)
    ordered = sorted(groups.items(), key=lambda item: (item[0][0], len(item[1]), min(item[1])))
    clauses = []
    for (is_waiting, call, line), members in ordered[:LISTED]:
        names = worker_names(sorted(members))
        is_one = len(members) == 1
        if is_waiting and call:
            clauses.append(f"{names} {'waits' if is_one else 'wait'} in {call} (at {line})")
        else:
            clauses.append(f"{names} {'is' if is_one else 'are'} at {line}")
    return "; ".join(clauses) + ("; the others are elsewhere" if len(ordered) > LISTED else "")
