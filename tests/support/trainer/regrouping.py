"""Helpers for trainer/training/backends/all_reduce/repair/test_regrouping.py and the tests that build on it."""


class Peer:
    """The connection of a worker."""

    peer, broken = "worker", False

    def is_broken(self) -> bool:
        return self.broken
