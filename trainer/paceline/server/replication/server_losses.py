"""When another server is taken for lost: its connections broke, and it has not come back for a while."""

from paceline.server.gradients.followers import FollowerConnections
from paceline.server.gradients.leader_connection import GONE_SECONDS, LeaderConnection
from paceline_core.timeouts import Timeouts


def limit(told_to_end: bool, timeouts: Timeouts) -> float:
    """For how long it may be away, in seconds; who was told to end has not long to wait."""
    return GONE_SECONDS if told_to_end else timeouts.retry


def away(leader: LeaderConnection | None, followers: FollowerConnections, seconds: float) -> int | None:
    """A server that has been away for longer: to a follower it is shard 0, or the one that shard 0 names."""
    if leader is None:
        return followers.away(seconds)
    if leader.lost is not None:
        return leader.lost
    return 0 if leader.away_seconds() > seconds and not leader.ends else None
