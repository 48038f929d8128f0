"""The table of connection kinds: which role may open each, and which frames the opener may send on it.

Anything else closes that connection and has no other effect. Each frame must come from the process that sent HELLO.

Gradients, reports, store requests and a server's own messages use separate connections, so that a small message never
waits behind a tensor.
"""

from dataclasses import dataclass

import paceline_credentials
from paceline.base.transport.frames import FrameKind
from paceline.base.transport.messages import MAX_OPTIMIZER_GROUPS
from paceline_core.errors import ProtocolError
from paceline_core.lifecycle.launch import Role

WORKER = "worker"
SERVER = "server"
REPLICAS = {WORKER: Role.WORKER, SERVER: Role.SERVER}  # The role in ordinals and certificates.


@dataclass(frozen=True)
class ConnectionKind:
    """One kind of connection, named by the `channel` of its HELLO."""

    name: str
    role: str  # The role of the process that opens it.
    frames: frozenset[FrameKind]  # The frames that the opener may send after HELLO.
    most: int  # Concurrent connections per opener, including broken ones. For lanes, this is per gradients.connections.
    least: int = 0  # The lowest ordinal that may open it.


CONNECTIONS = {
    kind.name: kind
    for kind in (
        ConnectionKind(
            "lane",
            WORKER,
            frozenset(
                {
                    FrameKind.PUSH,
                    FrameKind.INITIAL,
                    FrameKind.STATICS,
                    FrameKind.STATE,
                    FrameKind.JOIN,
                    FrameKind.COMMIT,
                    FrameKind.ASK_STATE,
                    FrameKind.PULL,
                    FrameKind.ROWS,
                    FrameKind.CHANGED_ROWS,
                }
            ),
            most=2 * MAX_OPTIMIZER_GROUPS,
        ),
        ConnectionKind(
            "report",
            WORKER,
            frozenset(
                {
                    FrameKind.REPORT,
                    FrameKind.CLOCK,
                    FrameKind.LEAVE,
                    FrameKind.SNAPSHOT,
                    FrameKind.KEPT,
                    FrameKind.AGAIN,
                }
            ),
            most=16,
        ),
        ConnectionKind("store", WORKER, frozenset({FrameKind.STORE, FrameKind.AGAIN}), most=32),
        ConnectionKind("inquiry", WORKER, frozenset({FrameKind.WAITING}), most=16),
        ConnectionKind("idle", WORKER, frozenset({FrameKind.REPORT}), most=4),  # From a worker's supervisor.
        ConnectionKind("launcher", WORKER, frozenset(), most=4),  # It says that a worker has started a second one.
        # With the launcher Command, a pod passes on its ranks' reports.
        ConnectionKind("ranks", WORKER, frozenset({FrameKind.REPORT, FrameKind.CLOCK, FrameKind.LEAVE}), most=4),
        ConnectionKind("orders", SERVER, frozenset(), most=16, least=1),  # The follower only receives.
        ConnectionKind(
            "arrivals",
            SERVER,
            frozenset(
                {FrameKind.ARRIVED, FrameKind.NORM, FrameKind.SAVED, FrameKind.ENDING, FrameKind.ERROR, FrameKind.END}
            ),
            most=16,
            least=1,
        ),
        ConnectionKind(  # This goes to the server that holds a copy of the opener's shard.
            "replica",
            SERVER,
            frozenset(
                {
                    FrameKind.REPLICA,
                    FrameKind.INITIAL,
                    FrameKind.PUSH,
                    FrameKind.STATICS,
                    FrameKind.STATE,
                    FrameKind.SNAPSHOT,
                    FrameKind.KEPT,
                }
            ),
            most=2 * MAX_OPTIMIZER_GROUPS,
        ),
        # This goes from the surviving servers to the one with the lowest ordinal.
        ConnectionKind("rescue", SERVER, frozenset({FrameKind.SAVED}), most=16, least=1),
    )
}


def opened(
    channel: object, role: object, certificate: frozenset[str] | None, peers: dict[str, range], ordinal: int
) -> ConnectionKind:
    """Return the connection kind that a HELLO requests. Raises ProtocolError if its sender may not open it.

    `channel` and `role` come from the HELLO. `certificate` holds the names in the sender's certificate (None without
    TLS), and `peers` the ordinals of each role that may connect here.
    """
    kind = CONNECTIONS.get(channel) if isinstance(channel, str) else None
    if kind is None:
        raise ProtocolError("bad_channel", "the HELLO requests a channel that is not served here")
    if role != kind.role:
        raise ProtocolError("bad_channel", f"HELLO from a {str(role)[:20]} on a channel for a {kind.role}")
    if ordinal not in peers[kind.role] or ordinal < kind.least:
        raise ProtocolError(f"bad_{kind.role}", f"there is no {kind.role} {ordinal} that could connect here")
    if certificate is not None and not paceline_credentials.names(certificate, REPLICAS[kind.role], ordinal):
        raise ProtocolError("no_credential", f"a certificate of {sorted(certificate)} used as {kind.role} {ordinal}")
    return kind
