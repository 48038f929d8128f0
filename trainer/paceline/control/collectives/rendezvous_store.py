"""A torch.distributed store over Paceline's authenticated transport, for a rendezvous without an open port."""

import base64
import os
import threading
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from paceline.control.collectives.store_connection import MARGIN_SECONDS, StoreConnection
from paceline_core.launch import Launch


class AfterStep(NamedTuple):
    """The coordinator's instructions to all workers after a step."""

    save: bool
    ask_after: int  # The step after which to ask again.
    last: bool  # The training ends with the checkpoint.
    meet: bool  # A worker is waiting to join, so the ring is rebuilt.


class RendezvousStore(dist.Store):  # type: ignore[name-defined,misc]
    """The keys that the coordinator or shard 0 holds. A timeout raises PeerLost, naming the missing worker."""

    def __init__(self, launch: Launch) -> None:
        super().__init__()
        os.environ.setdefault("GLOO_ENABLE_STORE_V2_API", "1")  # gloo then fetches all addresses at once.
        self._lock = threading.Lock()
        self._seconds = launch.start_limit
        self._number = 0  # The number of the last request.
        self.least_wait = 0.0  # A lower bound on the timeout of `wait`.
        self._connection = StoreConnection(launch, launch.start_limit)
        self._connection.open()

    def set(self, key: str, value: str | bytes) -> None:
        """Set a key."""
        self._ask({"op": "set", "key": key, "value": _text(value)})

    def get(self, key: str) -> bytes:
        """Wait for a key and return its value."""
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Wait for all keys and return their values."""
        found: list[str] = []
        while len(found) < len(keys):  # An answer holds only as many as fit into a frame.
            found += self._ask({"op": "get", "keys": list(keys[len(found) :]), "timeout": self._seconds})
        return [base64.b64decode(value) for value in found]

    def clone(self) -> "RendezvousStore":
        """Return this store, which is thread-safe. torch clones a store when it splits a process group."""
        return self

    def has_extended_api(self) -> bool:
        """Return True, so that gloo uses `multi_get`."""
        return True

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys are set."""
        seconds = max(self.least_wait, timeout.total_seconds()) if timeout else self._seconds
        self._ask({"op": "wait", "keys": list(keys), "timeout": seconds})

    def check(self, keys: list[str]) -> bool:
        """Return True if all keys are set."""
        return bool(self._ask({"op": "check", "keys": list(keys)}))

    def add(self, key: str, amount: int) -> int:
        """Add to a counter."""
        return int(self._ask({"op": "add", "key": key, "amount": amount}))

    def compare_set(self, key: str, expected_value: str, desired_value: str) -> bytes:
        """Set a key if it has the expected value."""
        ask = {"op": "compare_set", "key": key, "expected": _text(expected_value), "desired": _text(desired_value)}
        return base64.b64decode(self._ask(ask))

    def delete_key(self, key: str) -> bool:
        """Remove a key."""
        return bool(self._ask({"op": "delete", "key": key}))

    def num_keys(self) -> int:
        """Return the number of keys."""
        return int(self._ask({"op": "count"}))

    def meet(self, native: bool = False) -> None:
        """Wait for all workers within the start timeout, which is longer than torch's.

        `native` means that the script uses torch.distributed itself. Raises PeerLost, naming those that are missing.
        """
        self._ask({"op": "meet", "native": native})
        self._connection.journal.answered({"op": "met"}, None)

    def allow_waits(self, timeout: timedelta) -> None:
        """Tell the coordinator that the script expects to wait this long in a collective."""
        self._ask({"op": "allow_waits", "seconds": timeout.total_seconds()})

    def broken(self, step: int, too_late: bool) -> None:
        """Report that the ring broke in this step. Raises PeerLost if the coordinator finds the worker at fault."""
        if self._connection.channel is not None:
            self._connection.channel.set_timeout(MARGIN_SECONDS)
        self._ask({"op": "broken", "step": step, "too_late": too_late})

    def gradients(self, group: int, step: int, name: str | None) -> None:
        """Report this worker's gradient in a step whose mean is not finite, and wait for all workers' reports.

        `name` is the first parameter with a non-finite local gradient, if any. Raises WorkerQuarantined or NotFinite.
        """
        self._ask({"op": "gradients", "pair": group, "step": step, "name": name})

    def is_replacement(self) -> bool:
        """Return True if this process replaces a lost worker."""
        return bool(self._ask({"op": "takes_place"}))

    def regroup(self, before: int, position: Mapping[str, Any] | None) -> tuple[int, dict[int, Any]]:
        """Wait for all workers to form the generation after `before`, and return its number and each worker's position.

        Raises PeerLost, naming those that are missing.
        """
        answer = None
        while answer is None:  # The others are training, and have not admitted this worker yet.
            answer = self._ask({"op": "regroup", "before": before, "told": position})
        return int(answer["generation"]), {int(worker): member for worker, member in answer["members"].items()}

    def after(self, step: int) -> "AfterStep":
        """Return the instructions for after this step."""
        answer = self._ask({"op": "save", "step": step})
        return AfterStep(*(answer[name] for name in AfterStep._fields))

    def saved(self, part: Mapping[str, Any]) -> None:
        """Report this worker's part of a checkpoint, or why it could not be written."""
        self._ask({"op": "saved", "part": part})

    def resumed_from(self) -> str | None:
        """Return the location of the checkpoint that the training resumes from, or None."""
        where = self._ask({"op": "resume"})
        return None if where is None else str(where)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _ask(self, value: Mapping[str, Any]) -> Any:
        with self._lock:
            self._number += 1
            return self._connection.request(value, self._number)


def _text(value: str | bytes) -> str:
    return base64.b64encode(value.encode() if isinstance(value, str) else bytes(value)).decode()
