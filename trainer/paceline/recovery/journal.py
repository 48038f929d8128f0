"""What this worker has told the coordinator: another that takes a lost one's place is told it again.

Only what another needs is kept: of each key what this worker made of it, and of questions that all workers ask together
the newest, so that each of them gets the same answer though some have had theirs from the coordinator before.
"""

import functools
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from paceline.transport.frames import VALUE_LIMIT
from paceline_core.launch import Launch

Entry = dict[str, Any]
COMPARED, FIRSTS = 64, 20_000  # texts that are compared, and what worker 0 said first: so many of the newest are kept


class Journal:
    """One worker's, for all its connections. Safe to call from any thread."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, Any], Entry] = {}
        self._firsts, self._compared = dict[str, Entry](), dict[str, Entry]()  # by their names, the newest last
        self._lock = threading.Lock()

    def asks(self, ask: Mapping[str, Any]) -> None:
        """A question is about to be asked."""
        with self._lock:
            if ask["op"] == "gather":  # of others some may have the answer to the one before, and some not
                self._entries["gather", ask["call"]] = dict(ask)
                self._entries.pop(("gather", ask["call"] - 2), None)
            elif ask["op"] == "gradients":
                self._entries["gradients", None] = dict(ask)

    def answered(self, ask: Mapping[str, Any], answer: Any) -> None:
        """It was answered."""
        op = ask["op"]
        with self._lock:
            if op in ("set", "compare_set"):
                value = ask["value"] if op == "set" else answer
                self._entries["set", ask["key"]] = {"op": "set", "key": ask["key"], "value": value}
            elif op == "add":
                before = self._entries.get(("add", ask["key"]), {"amount": 0})
                self._entries["add", ask["key"]] = {**ask, "amount": before["amount"] + ask["amount"]}
            elif op == "delete":
                self._forget(lambda key: key == ask["key"])
            elif op == "first":
                _keep(self._firsts, {"op": op, "name": ask["name"], "value": answer}, FIRSTS)
            elif op == "agree":
                _keep(self._compared, dict(ask), COMPARED)
            elif op == "regroup" and answer is not None:
                known = {name: answer[name] for name in ("generation", "without")}
                self._entries["regroup", None] = {"op": op, **known}
                self._forget(lambda key: key.startswith(f"generation-{ask['before']}/"))
            elif op in ("save", "met"):
                self._entries[op, None] = {**ask, "answer": answer}

    def reported(self, values: Mapping[str, float]) -> None:
        """What the script has reported."""
        with self._lock:
            before = self._entries.get(("reported", None), {"values": {}})["values"]
            self._entries["reported", None] = {"op": "reported", "values": before | values}

    def weights(self, told: Mapping[str, Any]) -> None:
        """Checksums of the weights of a pair of a model and an optimizer."""
        with self._lock:
            self._entries["weights", told["pair"]] = {"op": "weights", "told": told}

    def parts(self) -> Iterator[list[Entry]]:
        """All of it, in parts that fit into frames."""
        with self._lock:
            entries = [*self._firsts.values(), *self._entries.values(), *self._compared.values()]
        part, size = list[Entry](), 0
        for entry in entries:
            length = len(str(entry))
            if part and size + length > VALUE_LIMIT:
                yield part
                part, size = [], 0
            part.append(entry)
            size += length
        yield part

    def _forget(self, which: Callable[[str], bool]) -> None:
        for kind, key in [it for it in self._entries if it[0] in ("set", "add")]:
            if which(key):
                del self._entries[kind, key]


def _keep(entries: dict[str, Entry], entry: Entry, most: int) -> None:
    """As the newest under its name, of so many at most."""
    entries.pop(entry["name"], None)
    entries[entry["name"]] = entry
    if len(entries) > most:
        del entries[next(iter(entries))]


@functools.cache
def _of(_: str, __: int) -> Journal:
    return Journal()


def journal(launch: Launch) -> Journal:
    """That of this worker in this training."""
    return _of(launch.training_id, launch.ordinal)
