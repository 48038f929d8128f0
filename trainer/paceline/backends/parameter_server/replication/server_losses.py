"""Decide when another server is lost: its connections broke and it has not reconnected in time."""

from paceline.backends.parameter_server.server.followers import FollowerConnections
from paceline.backends.parameter_server.server.leader_connection import GONE_SECONDS, LeaderConnection
from paceline_core.timeouts import Timeouts


def limit(told_to_end: bool, timeouts: Timeouts) -> float:
    """Return the seconds for which a server may be disconnected. A terminating process cannot wait long."""
    return GONE_SECONDS if told_to_end else timeouts.retry


def away(leader: LeaderConnection | None, followers: FollowerConnections, seconds: float) -> int | None:
    """Return a server that has been disconnected for more than `seconds`, or None.

    For a follower, that is either shard 0 or the server that shard 0 has declared lost.
    """
    if leader is None:
        return followers.away(seconds)
    if leader.lost is not None:
        return leader.lost
    return 0 if leader.away_seconds() > seconds and not leader.ends else None
