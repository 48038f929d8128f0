"""A torch.distributed store over Paceline's authenticated transport, for a rendezvous without an open port."""

import os
import threading
from datetime import timedelta
from typing import Any, TypeVar

import torch.distributed as dist

from paceline.training.checkpoint.part_report import PartReport
from paceline.training.control import store_requests as requests
from paceline.training.control.collectives.store_connection import MARGIN_SECONDS, StoreConnection
from paceline.training.control.store_requests import AfterStep, NewRing, StoreRequest
from paceline_core.lifecycle.launch import ProcessSettings

T = TypeVar("T")


class RendezvousStore(dist.Store):  # type: ignore[name-defined,misc]
    """The keys that the control server holds. A timeout raises PeerLost, naming the missing worker.

    The training thread, torch's threads and the checkpoint writer take turns, one request at a time.
    """

    def __init__(self, launch: ProcessSettings, last_number: int = 0) -> None:
        super().__init__()
        os.environ.setdefault("GLOO_ENABLE_STORE_V2_API", "1")  # gloo then fetches all addresses at once.
        self._lock = threading.Lock()
        self._seconds = launch.start_limit
        self._number = last_number  # The number of the last request.
        self._least_wait = 0.0  # A lower bound on the timeout of `wait`.
        self.generation = 0  # That of the ring which exists or is being built.
        self._connection = StoreConnection(launch, launch.start_limit)
        self._connection.open()

    def set(self, key: str, value: str | bytes) -> None:
        """Set a key."""
        self._ask(requests.SetKey(key, _bytes(value)))

    def get(self, key: str) -> bytes:
        """Wait for a key and return its value."""
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Wait for all keys and return their values."""
        found: list[bytes] = []
        while len(found) < len(keys):  # An answer holds only as many as fit into a frame.
            found += self._ask(requests.GetKeys(list(keys[len(found) :]), self._seconds))
        return found

    def clone(self) -> "RendezvousStore":
        """Return this store, which is thread-safe. torch clones a store when it splits a process group."""
        return self

    def has_extended_api(self) -> bool:
        """Return True, so that gloo uses `multi_get`."""
        return True

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys are set."""
        seconds = max(self._least_wait, timeout.total_seconds()) if timeout else self._seconds
        self._ask(requests.WaitForKeys(list(keys), seconds))

    def extend_waits(self, limit: timedelta) -> None:
        """Make `wait` last at least this long, whatever timeout torch passes."""
        self._least_wait = limit.total_seconds()

    def check(self, keys: list[str]) -> bool:
        """Return True if all keys are set."""
        return self._ask(requests.CheckKeys(list(keys)))

    def add(self, key: str, amount: int) -> int:
        """Add to a counter."""
        return self._ask(requests.AddToKey(key, amount))

    def compare_set(self, key: str, expected_value: str, desired_value: str) -> bytes:
        """Set a key if it has the expected value."""
        return self._ask(requests.CompareAndSet(key, _bytes(expected_value), _bytes(desired_value)))

    def delete_key(self, key: str) -> bool:
        """Remove a key."""
        return self._ask(requests.DeleteKey(key))

    def num_keys(self) -> int:
        """Return the number of keys."""
        return self._ask(requests.CountKeys())

    def meet(self, unmodified: bool = False) -> None:
        """Wait for all workers within the start timeout, which is longer than torch's.

        `unmodified` means that the script uses torch.distributed itself. Raises PeerLost, naming the missing ones.
        """
        self._ask(requests.Meet(unmodified))

    def broken(self, step: int, too_late: bool) -> None:
        """Report that the ring broke in this step. Raises PeerLost if the coordinator finds the worker at fault."""
        if self._connection.channel is not None:
            self._connection.channel.set_timeout(MARGIN_SECONDS)
        self._ask(requests.RingBroken(step, too_late))

    def gradients(self, group: int, step: int, name: str | None) -> None:
        """Report this worker's gradient in a step whose mean is not finite, and wait for all workers' reports.

        `name` is the first parameter with a non-finite local gradient, if any. Raises WorkerQuarantined or NotFinite.
        """
        self._ask(requests.NonFiniteStep(group, step, name))

    def is_replacement(self) -> bool:
        """Return True if this process replaces a lost worker."""
        return self._ask(requests.IsReplacement())

    def regroup(self, before: int, position: dict[str, Any] | None) -> NewRing:
        """Wait for all workers to form the generation after `before`.

        Raises PeerLost, naming those that are missing.
        """
        answer = None
        while answer is None:  # The others are training, and have not admitted this worker yet.
            answer = self._ask(requests.Regroup(before, position))
        self.generation = answer.generation
        return answer

    def after(self, step: int) -> AfterStep:
        """Ask the coordinator what to do after this step, such as saving a checkpoint or rebuilding the ring."""
        return self._ask(requests.StepEnded(step))

    def saved(self, part: PartReport) -> None:
        """Report this worker's part of a checkpoint, or why it could not be written."""
        self._ask(requests.PartSaved(part))

    def resumed_from(self) -> str | None:
        """Return the location of the checkpoint that the training resumes from, or None."""
        return self._ask(requests.ResumeLocation())

    def have_all_read(self, group: int) -> bool:
        """Wait briefly, and return True once all workers have read their shares of a checkpoint.

        Raises PeerLost if the others make no progress.
        """
        return self._ask(requests.AwaitRestore(group))

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _ask(self, request: StoreRequest[T]) -> T:
        with self._lock:
            self._number += 1
            return self._connection.request(request, self._number)


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
