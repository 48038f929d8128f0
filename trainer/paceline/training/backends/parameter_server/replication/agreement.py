"""Find the version that all shards can reach after a server is lost. The code is pure.

No shard applies an update before every shard has sent it to its replica. So if one shard is at a version, the others
and the lost shard's replica can reach it too: each is either there already or holds the update that produces it.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from paceline_core.errors import PeerLost


class Reached(NamedTuple):
    """The current version of a shard or replica, and the highest version that it can reach."""

    version: int
    reachable: int


Shards = Mapping[int, Reached]  # By optimizer group.


def agreed(shards: Sequence[Shards]) -> dict[int, int]:
    """Return each optimizer group's newest version that all shards can reach. Raises PeerLost if there is none."""
    if any(shard.keys() != shards[0].keys() for shard in shards):
        raise PeerLost("the surviving servers hold different models: the training had not started on all of them")
    versions = {}
    for group in shards[0]:
        progress = [shard[group] for shard in shards]
        common = min(reached.reachable for reached in progress)
        if common < max(reached.version for reached in progress):
            raise PeerLost(f"model {group + 1} is at different versions: {[tuple(reached) for reached in progress]}")
        versions[group] = common
    return versions


def newest(shards: Sequence[Shards]) -> int:
    """Return the highest version that any shard can reach, summed over all optimizer groups."""
    groups = {group for shard in shards for group in shard}
    return sum(max(shard[group].reachable for shard in shards if group in shard) for group in groups)


def check_whole_rounds(versions: Sequence[int], snapshots: Sequence[Sequence[int]]) -> None:
    """Raise PeerLost unless each worker can replay whole rounds of all its optimizers from its snapshot."""
    for snapshot_steps in snapshots:
        rounds = {version - step for version, step in zip(versions, snapshot_steps, strict=True)}
        if len(rounds) > 1 or min(rounds) < 0:
            raise PeerLost("the server was lost between two optimizers' updates for the same batch")
