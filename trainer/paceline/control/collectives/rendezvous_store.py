"""A torch.distributed store over Paceline's authenticated wire, for rendezvous without an open port."""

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
    """What all workers do after a step."""

    save: bool
    ask_after: int  # the step after which to ask again
    last: bool  # with the checkpoint the training ends
    meet: bool  # another worker has come: all make another ring with it


class RendezvousStore(dist.Store):  # type: ignore[name-defined,misc]
    """Keys that the coordinator or shard 0 holds. One request at a time; errors are PeerLost, naming who is missing."""

    def __init__(self, launch: Launch) -> None:
        super().__init__()
        os.environ.setdefault("GLOO_ENABLE_STORE_V2_API", "1")  # gloo asks for all addresses at once
        self._lock = threading.Lock()
        self._seconds = launch.start_limit
        self._number = 0  # of the last question
        self.least_wait = 0.0  # whatever time-out is given
        self._connection = StoreConnection(launch, launch.start_limit)
        self._connection.open()

    def set(self, key: str, value: str | bytes) -> None:
        """Set a key."""
        self._ask({"op": "set", "key": key, "value": _text(value)})

    def get(self, key: str) -> bytes:
        """Wait for a key and give its value."""
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Wait for all these keys and give their values."""
        found: list[str] = []
        while len(found) < len(keys):  # an answer has as many as fit into it
            found += self._ask({"op": "get", "keys": list(keys[len(found) :]), "timeout": self._seconds})
        return [base64.b64decode(value) for value in found]

    def has_extended_api(self) -> bool:
        """Whether there is `multi_get`: with it gloo asks once for the addresses of all workers."""
        return True

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys are set."""
        seconds = max(self.least_wait, timeout.total_seconds()) if timeout else self._seconds
        self._ask({"op": "wait", "keys": list(keys), "timeout": seconds})

    def check(self, keys: list[str]) -> bool:
        """Whether all keys are set."""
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
        """How many keys there are."""
        return int(self._ask({"op": "count"}))

    def meet(self) -> None:
        """Wait until every worker is here: a start may take longer than torch waits, which is as long as for gradients.

        Raises PeerLost, naming those that did not come.
        """
        self._ask({"op": "meet"})
        self._connection.journal.answered({"op": "met"}, None)

    def broken(self, step: int, too_late: bool) -> None:
        """Tell that the ring broke in this step. Raises PeerLost, naming who did it, if the coordinator finds out."""
        if self._connection.channel is not None:
            self._connection.channel.patience(MARGIN_SECONDS)
        self._ask({"op": "broken", "step": step, "too_late": too_late})

    def gradients(self, pair: int, step: int, name: str | None) -> None:
        """Tell whether this worker's own gradient is finite in a step in which the mean is not, and wait for all.

        The step is one of this pair of a model and an optimizer. `name`: the first parameter of which it is not.
        Raises WorkerQuarantined, NotFinite.
        """
        self._ask({"op": "gradients", "pair": pair, "step": step, "name": name})

    def takes_place(self) -> bool:
        """Whether another process was this worker before."""
        return bool(self._ask({"op": "takes_place"}))

    def regroup(self, before: int, told: Mapping[str, Any] | None) -> tuple[int, dict[int, Any]]:
        """Wait for all workers to make the next group, after that of generation `before`, if there was one.

        Gives its generation and what each worker told. Raises PeerLost, naming who did not come.
        """
        answer = None
        while answer is None:  # the others train, and this worker is not let in yet
            answer = self._ask({"op": "regroup", "before": before, "told": told})
        return int(answer["generation"]), {int(worker): it for worker, it in answer["members"].items()}

    def after(self, step: int) -> "AfterStep":
        """What all do after this step."""
        answer = self._ask({"op": "save", "step": step})
        return AfterStep(*(answer[name] for name in AfterStep._fields))

    def saved(self, part: Mapping[str, Any]) -> None:
        """Tell what this worker has written of a checkpoint, or why it could not."""
        self._ask({"op": "saved", "part": part})

    def resumed_from(self) -> str | None:
        """Where the checkpoint is that the training goes on from."""
        where = self._ask({"op": "resume"})
        return None if where is None else str(where)

    def close(self) -> None:
        """End the connection."""
        self._connection.close()

    def _ask(self, value: Mapping[str, Any]) -> Any:
        with self._lock:
            self._number += 1
            return self._connection.request(value, self._number)


def _text(value: str | bytes) -> str:
    return base64.b64encode(value.encode() if isinstance(value, str) else bytes(value)).decode()
