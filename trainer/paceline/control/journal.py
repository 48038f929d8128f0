"""A record of what this worker has sent to the coordinator, which it replays to a replacement coordinator.

It keeps only what a replacement needs: this worker's effect on each key, and the newest of each collective request. All
workers then get the same answer, even if some had already received it from the lost coordinator.
"""

import functools
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from paceline.transport.frames import VALUE_LIMIT
from paceline_core.launch import Launch

Entry = dict[str, Any]
# How many of the newest `agree` and `first` entries are kept.
COMPARED = 64
FIRSTS = 20_000
SAVE_ANSWERS = 256  # Kept for workers that are behind, which is at most one answer for each optimizer.


class Journal:
    """One worker's journal, shared by all its connections. The methods are thread-safe."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, Any], Entry] = {}
        # By name, with the newest last.
        self._firsts = dict[str, Entry]()
        self._compared = dict[str, Entry]()
        self._saves = deque[Entry](maxlen=SAVE_ANSWERS)
        self._lock = threading.Lock()

    def requested(self, request: Mapping[str, Any]) -> None:
        """Record a request that is about to be sent."""
        with self._lock:
            if request["op"] == "gather":  # Keep the previous call too, because some workers may still lack its answer.
                self._entries["gather", request["call"]] = dict(request)
                self._entries.pop(("gather", request["call"] - 2), None)
            elif request["op"] == "gradients":
                self._entries["gradients", None] = dict(request)

    def answered(self, request: Mapping[str, Any], answer: Any) -> None:
        """Record the answer to a request."""
        op = request["op"]
        with self._lock:
            if op in ("set", "compare_set"):
                value = request["value"] if op == "set" else answer
                self._entries["set", request["key"]] = {"op": "set", "key": request["key"], "value": value}
            elif op == "add":
                before = self._entries.get(("add", request["key"]), {"amount": 0})
                self._entries["add", request["key"]] = {**request, "amount": before["amount"] + request["amount"]}
            elif op == "delete":
                self._forget(lambda key: key == request["key"])
            elif op == "first":
                _keep(self._firsts, {"op": op, "name": request["name"], "value": answer}, FIRSTS)
            elif op == "agree":
                _keep(self._compared, dict(request), COMPARED)
            elif op == "regroup" and answer is not None:
                known = {name: answer[name] for name in ("generation", "without")}
                self._entries["regroup", None] = {"op": op, **known}
                self._forget(lambda key: key.startswith(f"generation-{request['before']}/"))
            elif op == "save":
                self._saves.append({**request, "answer": answer})
            elif op == "met":
                self._entries[op, None] = {**request, "answer": answer}

    def reported(self, values: Mapping[str, float]) -> None:
        """Record values that the script reported."""
        with self._lock:
            before = self._entries.get(("reported", None), {"values": {}})["values"]
            self._entries["reported", None] = {"op": "reported", "values": before | values}

    def weights(self, checksums: Mapping[str, Any]) -> None:
        """Record an optimizer group's weight checksums."""
        with self._lock:
            self._entries["weights", checksums["pair"]] = {"op": "weights", "told": checksums}

    def parts(self) -> Iterator[list[Entry]]:
        """Yield all entries, in parts that fit into frames."""
        with self._lock:
            entries = [*self._firsts.values(), *self._entries.values(), *self._saves, *self._compared.values()]
        part = list[Entry]()
        size = 0
        for entry in entries:
            length = len(str(entry))
            if part and size + length > VALUE_LIMIT:
                yield part
                part = []
                size = 0
            part.append(entry)
            size += length
        yield part

    def _forget(self, which: Callable[[str], bool]) -> None:
        for kind, key in [entry for entry in self._entries if entry[0] in ("set", "add")]:
            if which(key):
                del self._entries[kind, key]


def _keep(entries: dict[str, Entry], entry: Entry, most: int) -> None:
    """Store an entry as the newest, and drop the oldest beyond `most`."""
    entries.pop(entry["name"], None)
    entries[entry["name"]] = entry
    if len(entries) > most:
        del entries[next(iter(entries))]


@functools.cache
def _of(_: str, __: int) -> Journal:
    return Journal()


def journal(launch: Launch) -> Journal:
    """Return the journal of this worker in this training."""
    return _of(launch.training_id, launch.ordinal)
