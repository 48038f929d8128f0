"""The stall timeout does not take another worker of a ring for a server whose CPU time shows work."""

import socket

from paceline.diagnosis.stalls import connections
from paceline.training._torch.gloo_sockets import SocketQueues


def test_connections_of_a_ring_are_not_the_scripts_own():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as link:
        port = link.getsockname()[1]
        assert port in {each.port for each in connections.of_own_work().values()}
        queues = SocketQueues([link.fileno()], waits=lambda: False)
        ports = {each.port for each in connections.of_own_work().values()}
        queues.close()
    assert port not in ports
