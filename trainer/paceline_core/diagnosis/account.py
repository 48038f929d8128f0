"""Compute the account, which divides the mean step by phase, resource and function.

The timers determine the length of each phase. Sampled stacks only divide a phase among functions.
"""

import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from msgspec import Meta

from paceline_core.bounds import Count, Number
from paceline_core.diagnosis import samples
from paceline_core.diagnosis.measurements import Phase, WorkerFacts
from paceline_core.diagnosis.samples import MODEL, Activity, Frames, Samples, Stack

MUCH = 0.1  # A function is named if it holds this share of the step, or half of its phase.
MAX_ENTRIES = 60
USERS_FRAME = re.compile(r"(.*) \((.*:\d+)\)")
BASIC = frozenset({"torch", "paceline", *sys.stdlib_module_names})  # Their inner functions tell a user nothing.
FORWARD = "forward"
INFERENCE = "model without gradients"
SCRIPT = "script"
NAMES = {
    Phase.DATA: "data loading",
    Phase.BETWEEN: "between steps",
    Phase.FORWARD: FORWARD,
    Phase.BACKWARD: "backward",
    Phase.UPDATE: "optimizer",
    Phase.COLLECTION: "garbage collection",
    Phase.LINK: "sending and receiving",
    Phase.WAIT: "waiting for peers",
}
WAITS = {
    Activity.COLLECTIVE: "the script's collectives",
    Activity.SHARDS: "collectives of shards",
    Activity.STREAM: "waiting for other streams",
}
KINDS = WAITS | {Activity.EVALUATING: "evaluation"}
WITH_ONE_FUNCTION = (NAMES[Phase.DATA], KINDS[Activity.EVALUATING])


class Resource(StrEnum):
    """The resource that a part of a step uses or waits for: the host, the device, the input data or other workers."""

    HOST = "host"
    DEVICE = "device"
    INPUT = "input"
    PEERS = "peers"


RESOURCES = {Phase.DATA: Resource.INPUT, Phase.LINK: Resource.PEERS, Phase.WAIT: Resource.PEERS}


@dataclass(frozen=True)
class AccountEntry:
    """One entry of the account: a share of the mean step."""

    share: Number
    phase: str
    resource: str
    function: str = ""
    line: str = ""  # The innermost line of the user's code, as FILE:LINE.


@dataclass(frozen=True)
class Account:
    """The mean step of the workers. The shares of its entries add up to 1, and the largest comes first."""

    step_seconds: Number
    entries: Annotated[tuple[AccountEntry, ...], Meta(max_length=MAX_ENTRIES)]
    steps: Count = 0  # Of one worker, without those of its warm-up.
    device_idle: Number | None = None  # The share in which the device waited for the host.
    notes: Annotated[tuple[str, ...], Meta(max_length=MAX_ENTRIES)] = ()


def of(workers: Sequence[Samples], facts: Sequence[WorkerFacts]) -> Account | None:
    """Return the account of these workers' steps, or None if they have made none."""
    workers = [each for each in workers if each.steps and each.phases]
    stacks = samples.mean(each.divided_stacks() for each in workers)
    if (step := sum(stacks.values())) <= 0:
        return None
    is_on_device = any(each.is_on_device for each in workers)
    groups = defaultdict[tuple[str, bool, Resource], dict[Stack, float]](dict)
    for stack, seconds in stacks.items():
        is_own = bool(stack.frames) and stack.phase in (Phase.BETWEEN, Phase.FORWARD) and stack.activity not in KINDS
        name = SCRIPT if is_own else KINDS.get(stack.activity, NAMES[stack.phase])
        resource = RESOURCES.get(stack.phase, Resource.DEVICE if stack.is_device_busy else Resource.HOST)
        groups[name, stack.has_gradients or not is_own, resource][stack] = seconds / step
    shares = samples.summed(*(each for key, group in groups.items() for each in _entries(*key, group)))
    entries = sorted(
        (AccountEntry(share, *key) for key, share in shares.items() if share > 0), key=lambda each: -each.share
    )
    idle = sum(each.share for each in entries if each.resource in (Resource.HOST, Resource.INPUT))
    is_sampled = any(stack.phase is not Phase.WAIT for each in workers for stack in each.stacks)
    notes = [note for each in facts for note in each.notes]
    notes += [f"No machine is compared with another, because {each.blind_spot}." for each in facts if each.blind_spot]
    return Account(
        step,
        tuple(entries[:MAX_ENTRIES]),
        max(each.steps for each in workers),
        idle if is_on_device and is_sampled else None,
        tuple(dict.fromkeys(notes))[:MAX_ENTRIES],
    )


def main_function(stacks: Mapping[Stack, float]) -> tuple[str, str]:
    """Return the deepest function that accounts for most of the sampled time, and the user's line that calls it."""
    paths = [(_path(stack.frames), seconds) for stack, seconds in stacks.items()]
    inclusive = _inclusive(paths)
    half = sum(stacks.values()) / 2
    return _named(max((_cut(path, inclusive, half) for path, _ in paths), key=len, default=()))


def _entries(
    name: str, has_gradients: bool, resource: Resource, shares: Mapping[Stack, float]
) -> Iterator[dict[tuple[str, str, str, str], float]]:
    """Yield the account entries of one phase, split among the deepest functions that take much of its time."""
    total = sum(shares.values())
    if name != SCRIPT and name not in WAITS.values():
        yield {(name, str(resource), *(main_function(shares) if name in WITH_ONE_FUNCTION else ("", ""))): total}
        return
    paths = {stack: _path(stack.frames) for stack in shares}
    inclusive = _inclusive([(paths[stack], share) for stack, share in shares.items()])
    functions = defaultdict[Frames, dict[Stack, float]](dict)
    for stack, share in shares.items():
        path = _cut(paths[stack], inclusive, min(MUCH, total / 2))
        functions[path[-2:] if path and _is_basic(path[-1]) else path[-1:]][stack] = share
    for end, own in functions.items():
        largest = max(own, key=own.__getitem__)
        named = _named(paths[largest][: paths[largest].index(end[-1]) + 1] if end else ())
        in_model = sum(share for stack, share in own.items() if MODEL in stack.frames)
        is_model = name == SCRIPT and in_model >= sum(own.values()) / 2
        yield {
            ((FORWARD if has_gradients else INFERENCE) if is_model else name, str(resource), *named): sum(own.values())
        }


def _path(frames: Frames) -> Frames:
    """Return the frames that a finding may name: the model's callers, and a low-level function that the user calls."""
    is_in_model = MODEL in frames
    frames = frames[: frames.index(MODEL)] if is_in_model else frames
    named = [index for index, frame in enumerate(frames) if not _is_basic(frame)]
    if named and not is_in_model and USERS_FRAME.fullmatch(frames[named[-1]]):
        named.append(named[-1] + 1)
    return tuple(frames[index] for index in named if index < len(frames))


def _is_basic(frame: str) -> bool:
    return frame.partition(".")[0] in BASIC and not USERS_FRAME.fullmatch(frame)


def _inclusive(paths: Sequence[tuple[Frames, float]]) -> dict[str, float]:
    return samples.summed(*(dict.fromkeys(path, seconds) for path, seconds in paths))


def _cut(path: Frames, inclusive: Mapping[str, float], least: float) -> Frames:
    return path[: max((index + 1 for index, frame in enumerate(path) if inclusive[frame] >= least), default=0)]


def _named(path: Frames) -> tuple[str, str]:
    own = next(filter(None, map(USERS_FRAME.fullmatch, reversed(path))), None)
    if own is None:
        return (path[-1] if path else ""), ""
    return (own[1] if own[0] == path[-1] else path[-1]), own[2]
