"""All connections of one optimizer group, and which of them carries each part of a push."""

from collections.abc import Callable, Sequence
from typing import Any

from paceline.base.transport.frames import Header
from paceline.training.backends.parameter_server.client.shard_connection import Commit, ShardConnection, answers
from paceline.training.backends.parameter_server.messages import PushEnd
from paceline_core.updates.buckets import ShardPlan


class ServerConnections:
    """`lanes` connections to each shard of a plan. `connect` opens one, given its shard and its lane."""

    def __init__(
        self, plan: Sequence[ShardPlan], lanes: int, connect: Callable[[ShardPlan, int], ShardConnection]
    ) -> None:
        self._lanes = lanes
        self._all = [connect(shard, lane) for shard in plan for lane in range(lanes)]
        self.first_lanes = self._all[::lanes]  # They carry rows and optimizer states.

    @property
    def traffic(self) -> tuple[int, int]:
        """Return the payload bytes sent and received since the start or the last reconnect."""
        return sum(each.bytes_sent for each in self._all), sum(each.bytes_received for each in self._all)

    def push(self, shard: int, header: Header, pieces: list[memoryview], transfers: Sequence[Any]) -> None:
        """Queue the bucket that `header` names."""
        self._all[shard * self._lanes + header.bucket % self._lanes].push(header, pieces, transfers)

    def commit(
        self,
        header: Header,
        payload: PushEnd | None,
        untrained: dict[int, memoryview],
        state: Callable[[ShardPlan], bytes],
        rows: Sequence[list[memoryview]],
    ) -> list[Commit]:
        """Queue the end of a push or join on every connection. `state` and `rows` have a part for each shard."""
        commits = []
        for connection in self._all:
            commit = Commit(header, payload, untrained if connection.carries_untrained else {})
            if connection.number == 0 and payload is not None and payload.has_state:
                commit.state = state(connection.shard)
            if connection.number == 0 and rows:
                commit.rows = rows[connection.shard.ordinal]
            commits.append(commit)
            connection.commit(commit)
        return commits

    def fetch_states(self, header: Header) -> list[bytes]:
        """Request each shard's serialized optimizer state, and wait for all."""
        commits = [Commit(header, None) for _ in self.first_lanes]
        for connection, commit in zip(self.first_lanes, commits, strict=True):
            connection.commit(commit)
        return [answer.state for answer in answers(commits)]

    def close(self) -> None:
        """Close the connections."""
        for connection in self._all:
            connection.close()
