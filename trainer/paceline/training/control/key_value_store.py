"""The workers' shared state: rendezvous keys, worker 0's first values, and texts to compare."""

import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import UNREADABLE, VALUE_LIMIT, FrameKind, Header
from paceline.training.control import store_requests as requests
from paceline.training.control.membership import Membership, worker_names
from paceline.training.control.store_requests import KEY_LIMIT, StoreAnswer, StoreRequest, parse_request
from paceline_core.errors import PeerLost, ProtocolError, RingMadeAnew, UsageError
from paceline_core.lifecycle import limits
from paceline_core.lifecycle.limits import START, STEP, Limit

# The store's capacity: a base amount, an amount per pair of workers, and an upper limit.
FIRST_BYTES = 32 << 20
PAIR_BYTES = 256
TOTAL_LIMIT = 256 << 20
KEY_BYTES = 256  # The overhead per key, in addition to its characters and its value.
# These requests are numbered, so that each runs only once.
WRITES = (requests.SetKey, requests.AddToKey, requests.CompareAndSet, requests.DeleteKey)
FIRST = "paceline/first/"  # The key prefix for first values: the first value that worker 0 sent under each name.
KEPT_FIRSTS = 20_000  # For each kind of numbered name.
COUNTER_LIMIT = 1 << 62
COMPARISONS = 4096  # Only the newest are kept.
Operation = Callable[["Requester", Any], Any]
Operations = dict[type[StoreRequest[Any]], Operation]  # Each operation takes a request of the type that is its key.


@dataclass(frozen=True)
class Requester:
    """The process that sent a request, and its connection."""

    worker: int
    incarnation: int
    number: int  # The request's sequence number.
    channel: Channel


class Keys:
    """The store's keys and values. Every wait has a timeout, and ends if the training fails.

    The threads of all store connections share it, under the membership's lock.
    """

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._values = dict[str, bytes]()
        self._nbytes = 0
        self._retired: tuple[str, ...] = ()  # Key prefixes.
        self._awaited = Counter[str]()
        self._room = min(TOTAL_LIMIT, FIRST_BYTES + PAIR_BYTES * membership.world_size**2)

    def set(self, key: str, value: bytes) -> None:
        """Set a key. Raises UsageError if the store is full."""
        with self._membership.changed:
            self._check_current(key)
            before = self._values.get(key)
            nbytes = self._nbytes + len(value) - len(before or b"") + (before is None) * (len(key) + KEY_BYTES)
            if len(key) > KEY_LIMIT or nbytes > self._room:
                raise UsageError(f"no room in the store for the key {key[:40]!r}: {nbytes} bytes of {self._room}")
            self._values[key] = value
            self._nbytes = nbytes
            self._membership.changed.notify_all()

    def get(self, keys: list[str], timeout: float, peer: Channel) -> list[bytes]:
        """Wait for all these keys and return their values. Raises PeerLost."""
        self.wait(keys, timeout, peer)
        with self._membership.changed:
            return [self._values[key] for key in keys]

    def wait(self, keys: list[str], timeout: float, peer: Channel) -> None:
        """Wait until all keys are set. Raises PeerLost, naming the workers that have not connected yet."""
        with self._membership.changed:
            self._awaited.update(keys)
        try:
            is_ready = self._membership.wait_or_fail(
                lambda: self.check(keys) or any(k.startswith(self._retired) for k in keys), timeout, peer
            )
        finally:
            with self._membership.changed:
                self._awaited -= Counter(keys)
        if not is_ready:
            missing = worker_names(self._membership.never_connected()) or "another worker"
            raise PeerLost(f"waited {limits.words(timeout)} for {missing} to join")
        for key in keys:
            self._check_current(key)

    def awaited(self, prefix: str) -> bool:
        """Return True if a worker is waiting for a key with this prefix."""
        with self._membership.changed:
            return any(key.startswith(prefix) and key not in self._values for key in self._awaited)

    def retire(self, prefix: str) -> None:
        """Remove all keys with this prefix. Waiting for one or setting one then raises RingMadeAnew."""
        with self._membership.changed:
            self._retired = tuple(dict.fromkeys((*self._retired, prefix)))
            for key in [k for k in self._values if k.startswith(prefix)]:
                self.delete(key)
            self._membership.changed.notify_all()

    def _check_current(self, key: str) -> None:
        if key.startswith(self._retired):
            raise RingMadeAnew(f"{key[:KEY_LIMIT]!r} belongs to a ring that is being rebuilt")

    def get_from(self, worker: int, key: str, timeout: float, call: str, peer: Channel) -> bytes:
        """Wait for a key that `worker` sets in `call`. Raises PeerLost on a timeout, or if that worker is gone."""
        with self._membership.changed:
            self._membership.wait_or_fail(
                lambda: key in self._values or worker in self._membership.away(), timeout, peer
            )
            if key not in self._values:
                away = self._membership.away().get(worker)
                waited = f"waited {limits.words(timeout)} for worker-{worker} to call {call}"
                raise PeerLost(f"worker-{worker} {away}: it will not call {call}" if away else waited)
            return self._values[key]

    def add(self, key: str, amount: int) -> int:
        """Add to a counter and return its new value."""
        with self._membership.changed:
            value = int(self._values.get(key, b"0")) + amount
            if abs(value) > COUNTER_LIMIT:
                raise ValueError(f"the counter value {value} is out of range")
            self.set(key, str(value).encode())
            return value

    def compare_set(self, key: str, expected: bytes, desired: bytes) -> bytes:
        """Set a key if it has the expected value, or is absent and `expected` is empty. Returns the resulting value."""
        with self._membership.changed:
            now = self._values.get(key)
            if now == expected or (now is None and not expected):
                self.set(key, desired)
            return self._values.get(key, expected)

    def delete(self, key: str) -> bool:
        """Remove a key. Returns False if it did not exist."""
        with self._membership.changed:
            gone = self._values.pop(key, None)
            self._nbytes -= 0 if gone is None else len(gone) + len(key) + KEY_BYTES
            return gone is not None

    def all(self) -> dict[str, bytes]:
        """Return a copy of all keys and values."""
        with self._membership.changed:
            return dict(self._values)

    def count(self) -> int:
        """Return the number of keys."""
        with self._membership.changed:
            return len(self._values)

    def check(self, keys: list[str]) -> bool:
        """Return True if all keys are set."""
        with self._membership.changed:
            return all(k in self._values for k in keys)


class Comparisons:
    """The first text sent under each name, against which later ones are compared without blocking.

    Every store connection's thread calls it.
    """

    def __init__(self) -> None:
        self._texts: OrderedDict[str, tuple[int, str]] = OrderedDict()
        self._lock = threading.Lock()

    def differs_from(self, worker: int, name: str, text: str) -> int | None:
        """Return the first worker that used this name if its text differs, or None."""
        with self._lock:
            first, first_text = self._texts.setdefault(name, (worker, text))
            if len(self._texts) > COMPARISONS:
                self._texts.popitem(last=False)
        return None if first_text == text else first


class KeyValueStore:
    """The store on the control server. Each store connection's thread runs `serve`, and may block in it."""

    def __init__(self, membership: Membership, timeout: float) -> None:
        self._membership = membership
        self._timeout = timeout
        self.keys = keys = Keys(membership)
        self.comparisons = Comparisons()
        # Each worker's last write: incarnation, request number and answer.
        self._changed: dict[int, tuple[int, int, Any]] = {}
        self._changing = threading.Lock()
        self._newest = Counter[str]()  # For each kind of numbered name, the highest number that worker 0 has used.
        self._operations: Operations = {
            requests.SetKey: lambda _, request: keys.set(request.key, request.value),
            requests.GetKeys: self._get,
            requests.WaitForKeys: self._wait,
            requests.CheckKeys: lambda _, request: keys.check(request.keys),
            requests.AddToKey: lambda _, request: keys.add(request.key, request.amount),
            requests.CompareAndSet: lambda _, request: keys.compare_set(request.key, request.expected, request.desired),
            requests.DeleteKey: lambda _, request: keys.delete(request.key),
            requests.CountKeys: lambda *_: keys.count(),
            requests.FirstValue: self._first,
            requests.CompareText: self._compare_texts,
        }

    def serve(self, channel: Channel, hello: Header, _: dict[str, Any], extra: Operations) -> None:
        """Serve one worker until its connection ends. `extra` holds the operations that other components answer."""
        operations = self._operations | extra
        self._membership.connected(hello.worker, hello.incarnation)
        try:
            channel.reply(FrameKind.READY)
            while True:
                header = channel.header(idle=True)
                requester = Requester(header.worker, header.incarnation, header.step, channel)
                self._answer(requester, parse_request(channel.json(header)), operations)
        finally:
            self._membership.disconnected(hello.worker, channel.has_vanished)

    def _answer(self, requester: Requester, request: StoreRequest[Any], operations: Operations) -> None:
        operation = operations.get(type(request))
        if operation is None:
            raise ProtocolError("bad_payload", f"this store does not answer {type(request).__name__}")
        try:
            is_write = isinstance(request, WRITES)
            value = self._once(operation, requester, request) if is_write else operation(requester, request)
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"invalid {type(request).__name__}: {error}") from error
        requester.channel.reply(FrameKind.VALUE, StoreAnswer(value))

    def _once(self, operation: Operation, requester: Requester, request: StoreRequest[Any]) -> Any:
        """Run a write only once, even if it is resent because the connection broke before the answer arrived."""
        with self._changing:
            incarnation, number, answer = self._changed.get(requester.worker, (-1, 0, None))
            if (requester.incarnation, requester.number) != (incarnation, number) or not requester.number:
                answer = operation(requester, request)
                self._changed[requester.worker] = requester.incarnation, requester.number, answer
        return answer

    def _get(self, requester: Requester, request: requests.GetKeys) -> list[bytes]:
        values = self.keys.get(request.keys, self._limit(request.timeout), requester.channel)
        ends = accumulate((len(value) + 2) // 3 * 4 for value in values)  # Their lengths in Base64.
        return values[: max(1, sum(end <= VALUE_LIMIT for end in ends))]

    def _wait(self, requester: Requester, request: requests.WaitForKeys) -> None:
        self.keys.wait(request.keys, self._limit(request.timeout), requester.channel)

    def firsts(self) -> dict[str, str]:
        """Return the first value that worker 0 sent under each name, as `_first` returns it."""
        values = self.keys.all()
        return {key.removeprefix(FIRST): value.decode() for key, value in values.items() if key.startswith(FIRST)}

    def set_firsts(self, firsts: Mapping[str, str]) -> None:
        """Restore worker 0's first values from the run that this one resumes."""
        for name, value in firsts.items():
            self._set_first(name, value)

    def _first(self, requester: Requester, request: requests.FirstValue) -> str:
        """Return the first value that worker 0 sent under a name. Its replacements get the same value."""
        if requester.worker == 0 or 0 in self._membership.dropped:
            return self._set_first(request.name, request.value)
        kind, number = _numbered(request.name)
        if number <= self._newest[kind] - KEPT_FIRSTS:
            return request.value
        key = f"{FIRST}{request.name}"
        return self.keys.get_from(0, key, self._timeout, request.waits_for, requester.channel).decode()

    def _set_first(self, name: str, value: str) -> str:
        """Set a first value and return it. Old numbered names expire: a script may use one per round for days."""
        kind, number = _numbered(name)
        self._newest[kind] = max(self._newest[kind], number)
        if number > KEPT_FIRSTS:
            self.keys.delete(f"{FIRST}{kind}/{number - KEPT_FIRSTS}")
        return self.keys.compare_set(f"{FIRST}{name}", b"", value.encode()).decode()

    def _compare_texts(self, requester: Requester, request: requests.CompareText) -> int | None:
        if len(request.name) + len(request.text) > KEY_LIMIT:
            raise ValueError(f"the name and text are longer than {KEY_LIMIT} characters")
        return self.comparisons.differs_from(requester.worker, request.name, request.text)

    def _limit(self, timeout: float | None) -> float:
        return (
            Limit(timeout, f"{START} or {STEP}") if timeout is not None and timeout < self._timeout else self._timeout
        )


def _numbered(name: str) -> tuple[str, int]:
    """Split a name into its kind and its number, which is 0 if there is none."""
    kind, _, number = name.rpartition("/")
    return (kind, int(number)) if number.isdecimal() else (name, 0)
