"""Track which parameters of a reply have arrived, so that the leader can pass them on while it receives the rest."""

import threading
from collections import Counter
from collections.abc import Sequence

import torch

from paceline.training.backends.parameter_server.client.parameter_targets import Targets
from paceline.training.backends.parameter_server.client.shard_connection import Commit
from paceline_core.updates.buckets import Bucket

POLL_SECONDS = 0.1  # How often a wait checks whether a connection has failed.


class ArrivingTargets(Targets):
    """The leader's receive buffers, with a count of each parameter's elements that have arrived.

    The connections' threads update the count, and the training thread waits on it.
    """

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        super().__init__(parameters)
        self._arrived = Counter[int]()  # The elements of each parameter in the current reply.
        self._changed = threading.Condition()

    def received(self, bucket: Bucket) -> None:
        """Count a bucket that is in its targets."""
        with self._changed:
            for cut in bucket.slices:
                self._arrived[cut.parameter] += cut.stop - cut.start
            self._changed.notify()

    def wait_for(self, indices: Sequence[int], commits: Sequence[Commit]) -> None:
        """Wait until these parameters have arrived, or until a connection has failed."""
        with self._changed:
            while any(self._arrived[index] < self._parameters[index].numel() for index in indices):
                ended = [commit.answer for commit in commits if commit.answer.done()]
                if len(ended) == len(commits) or any(answer.exception() for answer in ended):
                    return
                self._changed.wait(POLL_SECONDS)

    def end_reply(self) -> bool:
        """Return True if each parameter had its final values when `wait_for` returned, and start counting again.

        That is not so for one that is staged, or that has arrived again after a reconnect.
        """
        arrived = self._arrived
        self._arrived = Counter()
        return self.are_direct() and all(arrived[n] == each.numel() for n, each in enumerate(self._parameters))
