"""Helpers for trainer/base/transport/test_wire.py and the tests that build on it."""

from tests.support.inprocess import Served
from tests.support.strangers import counted


def refused(server: Served) -> float:
    return sum(counted(server.service.metrics).values())
