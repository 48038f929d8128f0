"""Track a worker's push or join while it arrives over one or more connections."""

import threading

from paceline.training.backends.parameter_server.row_codec import RowPush
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.model.tensor_bytes import Bytes
from paceline_core.errors import ProtocolError

Key = tuple[int, int]  # Incarnation and step.


class IncomingPush:
    """The buckets and commits received so far for one worker's current push.

    A complete push is never written again, however often it is resent. From then on its buffer belongs to the executor,
    which first sums it and then stores the reply in it.

    The thread of each of the worker's connections adds its own buckets, and the last to commit passes the push on.
    """

    def __init__(self, buckets: int, connections: int) -> None:
        self._buckets = buckets
        self._connections = connections
        self._lock = threading.Lock()
        # Each lock is held while its connection receives data.
        self.connection_locks = [threading.Lock() for _ in range(connections)]
        self._begin((-1, -1))

    def _begin(self, key: Key) -> None:
        self._key = key
        self._received: set[int] = set()
        self._committed: set[int] = set()
        self._complete = False
        self.values: dict[int, Bytes] = {}  # Parameters that the script has changed, by bucket.
        self.state = b""  # The optimizer state that the script has loaded.
        self.rows: RowPush | None = None  # The gradients of embedding tables.
        self.changed_rows: dict[int, RowPush] = {}  # Rows that the script has changed, by piece.

    def wants(self, key: Key) -> bool:
        """Return True if data for this push should be stored. Raises ProtocolError for an outdated push."""
        with self._lock:
            if key < self._key:
                raise ProtocolError("outdated", f"step {key[1]} of incarnation {key[0]} has already finished")
            if key > self._key:
                self._begin(key)
            return not self._complete

    def changed_values(self, bucket: int, shard: Shard) -> Bytes:
        """Return the memory for a bucket of parameters that the script has changed."""
        with self._lock:
            return self.values.setdefault(bucket, shard.memory(bucket))

    def received_state(self, state: bytes) -> None:
        """Keep the optimizer state that the script has loaded."""
        self.state = state

    def received_rows(self, rows: RowPush) -> None:
        """Keep the gradients of embedding tables."""
        self.rows = rows

    def received_changed_rows(self, piece: int, rows: RowPush, limit: int) -> None:
        """Keep rows that the script has changed. Raises ProtocolError if the push has more than `limit` of them."""
        if any(len(bank.ids) for bank in rows.banks):
            self.changed_rows[piece] = rows
        if sum(len(bank.ids) for each in self.changed_rows.values() for bank in each.banks) > limit:
            self.changed_rows = {}
            raise ProtocolError("too_large", f"the push changes more than the {limit} rows of this server")

    def received(self, bucket: int) -> None:
        """Mark a bucket as completely received."""
        with self._lock:
            self._received.add(bucket)

    def restart(self, connection: int) -> None:
        """Forget a connection's commit, because its replacement resends the whole push."""
        with self._lock:
            self._committed.discard(connection)

    def commit(self, key: Key, connection: int, needs_buckets: bool = True) -> bool:
        """Record a connection's commit. Returns True for the one call that completes the push. Raises ProtocolError."""
        if not self.wants(key):
            return False
        with self._lock:
            self._committed.add(connection)
            if len(self._committed) < self._connections:
                return False
            if needs_buckets and len(self._received) < self._buckets:
                raise ProtocolError("incomplete", f"the push has only {len(self._received)} of {self._buckets} buckets")
            self._complete = True
            return True
