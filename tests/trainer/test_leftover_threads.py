"""Threads that a test leaves running do not affect the next test."""

from tests.support.inprocess import Served, Trainee, train
from tests.support.leftover_threads import HALTED, leaving_threads
from tests.support.runs import eventually


def test_leftover_worker_does_not_join_the_next_server() -> None:
    """Otherwise the server would compare all other workers' models with the leftover one."""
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
