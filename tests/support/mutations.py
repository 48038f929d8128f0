"""Seeded, structure-aware mutations of the frame sequences that honest peers send."""

import json
import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from paceline.base.transport.frames import BULK, HEADER_BYTES, FrameKind, Header
from tests.support.inprocess import ID

TRAINING = bytes.fromhex(ID)
Frame = tuple[Header, bytes]  # and its payload
NUMBERS = (0, 1, 2, 3, 255, (1 << 31) - 1, (1 << 32) - 1)
LONG_NUMBERS = (*NUMBERS, 1 << 40, (1 << 63) - 1, (1 << 64) - 1)
ODD_TEXTS = (
    "NaN",
    "-Infinity",
    "1e999",
    "-1",
    "0.5",
    "null",
    "true",
    "[]",
    "{}",
    '""',
    '"x"',
    "1" + "0" * 400,
    '"\\ud800"',
    '"nan"',
    "[" * 200 + "]" * 200,
    "9223372036854775808",
    '"' + "a" * 2000 + '"',
    "[[1]]",
    '{"a":{"b":[]}}',
    '"__class__"',
)


def frames(data: bytes) -> list[Frame]:
    """Split the bytes from one side of a connection into frames."""
    parsed = []
    while data:
        header = Header.unpack(data[:HEADER_BYTES])
        end = HEADER_BYTES + header.nbytes
        parsed.append((header, data[HEADER_BYTES:end]))
        data = data[end:]
    return parsed


class Mutator:
    """Applies random mutations to a sequence of frames."""

    def __init__(self, rng: random.Random) -> None:
        self.chance = rng
        self._ways: Sequence[Callable[[list[Frame]], None]] = (
            self._drop,
            self._repeat,
            self._swap,
            self._number,
            self._number,
            self._kind,
            self._json,
            self._json,
            self._json,
            self._payload,
            self._length,
            self._move,
        )

    def __call__(self, sequence: Sequence[Frame]) -> list[Frame]:
        """Return the frames with some changed, dropped, repeated or moved."""
        mutated = list(sequence)
        for _ in range(self.chance.choice((1, 1, 1, 2, 3, 5))):
            if mutated:
                self.chance.choice(self._ways)(mutated)
        return mutated

    def packed(self, sequence: Sequence[Frame]) -> list[bytes]:
        """Return each frame's bytes, sometimes with the last frame damaged."""
        out = [header.pack() + payload for header, payload in sequence]
        if out and self.chance.random() < 0.15:
            out[-1] = self._damaged(out[-1])
        return out

    def _place(self, mutated: list[Frame]) -> int:
        return self.chance.randrange(len(mutated))

    def _drop(self, mutated: list[Frame]) -> None:
        del mutated[self._place(mutated)]

    def _repeat(self, mutated: list[Frame]) -> None:
        mutated.insert(self._place(mutated), mutated[self._place(mutated)])

    def _swap(self, mutated: list[Frame]) -> None:
        a, b = self._place(mutated), self._place(mutated)
        mutated[a], mutated[b] = mutated[b], mutated[a]

    def _move(self, mutated: list[Frame]) -> None:
        mutated.insert(self._place(mutated), mutated.pop(self._place(mutated)))

    def _number(self, mutated: list[Frame]) -> None:
        index, name = (
            self._place(mutated),
            self.chance.choice(("worker", "incarnation", "step", "version", "bucket", "flags")),
        )
        header, payload = mutated[index]
        numbers = (0, 1, 65535) if name == "flags" else LONG_NUMBERS if name in ("step", "version") else NUMBERS
        near = max(0, getattr(header, name) + self.chance.choice((-1, 1))) & 0xFFFF
        mutated[index] = replace(header, **{name: self.chance.choice((*numbers, near))}), payload

    def _kind(self, mutated: list[Frame]) -> None:
        index = self._place(mutated)
        header, payload = mutated[index]
        mutated[index] = replace(header, kind=self.chance.choice(list(FrameKind))), payload

    def _length(self, mutated: list[Frame]) -> None:
        index = self._place(mutated)
        header, payload = mutated[index]
        nbytes = self.chance.choice((0, 1, len(payload) + 1, max(0, len(payload) - 1), 1 << 16, 1 << 32, (1 << 64) - 1))
        mutated[index] = replace(header, nbytes=nbytes), payload

    def _payload(self, mutated: list[Frame]) -> None:
        index = self._place(mutated)
        header, payload = mutated[index]
        if payload:
            mutated[index] = header, self._damaged(payload)[: len(payload)].ljust(len(payload), b"\x00")

    def _json(self, mutated: list[Frame]) -> None:
        """Replace one value or key in a control frame's JSON."""
        indices = [i for i, (header, payload) in enumerate(mutated) if header.kind not in BULK and payload]
        if not indices:
            return
        index = self.chance.choice(indices)
        header, payload = mutated[index]
        try:
            value = json.loads(payload)
        except ValueError:
            return
        mark = "\x00here\x00"
        text = json.dumps(self._marked(value, mark), separators=(",", ":"))
        new = text.replace(json.dumps(mark), self.chance.choice(ODD_TEXTS)).encode()
        mutated[index] = replace(header, nbytes=len(new)), new

    def _marked(self, value: object, mark: str) -> object:
        """Return the value with one random element replaced by `mark`."""
        items = (
            list(value.items())
            if isinstance(value, dict)
            else list(enumerate(value))
            if isinstance(value, list)
            else []
        )
        if not items or self.chance.random() < 0.15:
            return mark
        key, inner = self.chance.choice(items)
        if isinstance(value, dict):
            way = self.chance.random()
            if way < 0.1:
                return {k: v for k, v in items if k != key}
            return {**value, (mark[1:-1] if way < 0.2 else key): self._marked(inner, mark)}
        assert isinstance(value, list)
        return [self._marked(v, mark) if i == key else v for i, v in items]

    def _damaged(self, data: bytes) -> bytes:
        changed = bytearray(data)
        for _ in range(self.chance.randrange(1, 5)):
            changed[self.chance.randrange(len(changed))] = self.chance.randrange(256)
        return bytes(changed[: self.chance.randrange(1, len(changed) + 1)])
