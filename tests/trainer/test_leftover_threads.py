"""What a test leaves running is not heard by the next."""

from tests.support.inprocess import Served, Trainee, train
from tests.support.leftover_threads import HALTED, leaving_threads
from tests.support.runs import eventually


def test_a_worker_that_was_left_does_not_join_the_next_server_at_its_port() -> None:
    """Else its model would be the one with which that server compares all others."""
    with leaving_threads():
        first = Served()
        control = Trainee(first.address, width=8).session.control
        first.stop()
    eventually(lambda: control._thread in HALTED or not control._thread.is_alive())
    second = Served(listen=first.address)
    try:
        train(second.address, 1)
    finally:
        second.stop()
