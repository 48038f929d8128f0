"""Broadcast worker 0's buffers, such as BatchNorm's statistics, to all workers in each step.

Buffers are found by name, because a module may replace their tensors. Small ones are sent together in each step. A
large one, such as a 16 MiB causal mask, is sent only if it has changed on some worker. On a GPU, the host would have
to wait to learn that, so it is always sent, as with DDP. After a ring is rebuilt, a worker that missed a broadcast gets
the small buffers from one that has them.
"""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import is_not
from typing import Any

import torch
from torch.distributed import ReduceOp

from paceline.base._torch.tensors import buffer_table, copy_each
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline_core.errors import PeerLost

SMALL_BYTES = 64 * 1024
SEARCH_STEPS = 1000  # Steps between two searches for newly registered buffers.


@dataclass
class BufferSlot:
    """A buffer's entry in its module. A tensor of another shape or dtype in that entry is not broadcast."""

    name: str
    holder: dict[str, torch.Tensor | None]
    key: str
    like: torch.Tensor = field(repr=False)  # Its shape and dtype, on the meta device.

    def tensor(self) -> torch.Tensor | None:
        """Return the current tensor, or None if it is gone or has another layout."""
        found = self.holder.get(self.key)
        fits = found is not None and found.shape == self.like.shape and found.dtype == self.like.dtype
        return found if fits else None

    @property
    def nbytes(self) -> int:
        """Return the size in bytes."""
        return self.like.numel() * self.like.element_size()


class Buffers:
    """The buffers of one model. `begin` starts a broadcast, and `end` waits for it."""

    def __init__(self, model: torch.nn.Module, group: Any, device: torch.device) -> None:
        self._model = model
        self._group = group
        self._device = device
        self._sent = False  # This worker is the source of the broadcast in progress.
        self.exchanges = 0
        self._arriving: list[tuple[Any, _Packed]] = []
        self._changed: tuple[Any, torch.Tensor] | None = None  # This step's change count per large buffer.
        self._slots: list[BufferSlot] = []
        self._large_changed = False  # A large buffer has changed at some point.
        self._layout_changed = False
        self._reached = 0  # The broadcasts that other workers have completed; `_given` is the result of the last.
        self._received: torch.Tensor | None = None
        self._completed = 0  # The broadcast that `_small` holds.
        self._small: _Packed | None = None
        self._incoming: _Packed | None = None  # The broadcast in progress.
        self._copy: _Packed | None = None  # A copy from the last batch request.
        self._copy_after = 0  # The last broadcast before that request.
        self._lay_out(list(_slots(model)))
        if self._small:
            self._small.pack()

    def __bool__(self) -> bool:
        return bool(self._small or self._large)

    @torch.no_grad()
    def begin(self) -> None:
        """Start broadcasting worker 0's buffers."""
        self.exchanges += 1
        if self.exchanges > self._reached:
            self._begin()

    @torch.no_grad()
    def end(self) -> None:
        """Wait for the broadcast, and set the buffers."""
        if self.exchanges > self._reached:
            self._wait()
        if self.exchanges <= self._reached:
            self.take()
        elif not self._sent:
            for _, packed in self._arriving:
                packed.unpack()
            self._mark_completed()
        self._arriving.clear()
        if self._watchers and self.exchanges > self._reached:
            self._send_changed()
        elif self._large and self.exchanges > self._reached:
            self._send_large()

    @property
    def _is_source(self) -> bool:
        """Return True on the lowest rank in the ring."""
        return bool(self._group.rank() == 0)

    def _begin(self) -> None:
        first = self.exchanges == self._reached + 1  # Right after a rebuild, the others may have searched already.
        if (self.exchanges in (2, 10, 100) or self.exchanges % SEARCH_STEPS == 0) and not first:
            self._search()
            if self.exchanges <= self._reached:  # The ring was rebuilt, and the others completed this broadcast.
                return
        self._sent = self._is_source
        if self._incoming:
            self._send(self._incoming)
            if self._sent:
                self._mark_completed()
        if self._watchers:
            self._count_changes()

    def _mark_completed(self) -> None:
        """Record that this worker has the small buffers of the current broadcast."""
        self._small, self._incoming, self._completed = self._incoming, self._small, self.exchanges

    @property
    def completed(self) -> int:
        """Return the number of the last broadcast that this worker has completed."""
        return self._completed if self._small else self.exchanges

    def packed(self) -> torch.Tensor:
        """Return the small buffers from the last completed broadcast, as a byte tensor."""
        return self._small.flat if self._small else torch.empty(0, dtype=torch.uint8, device="cpu")

    def continue_from(self, exchanges: int, reached: int, received: torch.Tensor | None) -> None:
        """Continue after `exchanges` broadcasts, while the other workers have completed `reached`.

        `received` is the result of their last broadcast. Raises PeerLost if the result has another size than this
        worker's buffers.
        """
        if received is not None and len(received) != len(self.packed()):
            raise PeerLost(f"another worker sent {len(received)} bytes of buffers instead of {len(self.packed())}")
        self.exchanges = exchanges
        self._reached = reached
        self._received = received

    def small(self) -> list[torch.Tensor]:
        """Return the buffers that are sent in each step."""
        return [t for p in self._slots if p.nbytes <= SMALL_BYTES and (t := p.tensor()) is not None]

    def take_copy(self) -> None:
        """Save a copy of the small buffers. This is called when the script requests a batch."""
        if self._copy:
            self._copy.pack()
            self._copy_after = self._completed

    def copied(self) -> torch.Tensor:
        """Return the copy that `take_copy` made, as a byte tensor."""
        return self._copy.flat if self._copy else torch.empty(0, dtype=torch.uint8, device="cpu")

    def copy_differs(self) -> bool:
        """Return True if the copy from `take_copy` differs from the result of the broadcast before it."""
        if not (self._copy and self._small and self._incoming):
            return False
        before = self._small if self._completed == self._copy_after else self._incoming
        return not torch.equal(before.flat, self._copy.flat)

    def restore_copy(self, received: torch.Tensor) -> None:
        """Set the small buffers to another worker's copy."""
        if self._copy:
            self._copy.flat.copy_(received)
            self._copy.unpack()

    def obstacle(self) -> str | None:
        """Return the reason why a broadcast could not be repeated in a rebuilt ring, or None."""
        if self._layout_changed or [(p.name, p.like.shape) for p in _slots(self._model)] != [
            (p.name, p.like.shape) for p in self._slots
        ]:
            return "buffers were registered during the training"
        if self._large_changed or any(watcher.changed_flag(self._device) for watcher in self._watchers):
            return "a large buffer has changed"
        return None

    def take(self) -> None:
        """Apply the buffers received from another worker in a rebuild, if they belong to the current broadcast."""
        if self._small and self._received is not None and self.exchanges == self._reached:
            self._small.flat.copy_(self._received)
            self._small.unpack()
            self._completed = self.exchanges
            self._received = None

    def mark_received(self) -> None:
        """Handle buffers that were copied from another worker. The small ones are reset to the last broadcast."""
        if self._small:
            self._small.unpack()
        self.mark_synchronized()

    def mark_synchronized(self) -> None:
        """Record that every worker has set the buffers to the same values."""
        self._watchers = [_watch(buffer) for buffer in self._large if self._device.type == "cpu"]

    def drain(self) -> None:
        """Wait until the operations on a broken group have failed."""
        for work, _ in self._arriving:
            with suppress(RuntimeError):
                work.wait()
        if self._changed is not None:
            work, counts = self._changed
            with suppress(RuntimeError):  # Each worker still knows its own changes, and a replacement sees them.
                work.wait()
                self._large_changed = self._large_changed or bool(counts.any())
        self._changed = None

    def send_again(self) -> None:
        """Repeat the interrupted broadcast in a rebuilt ring, unless other workers completed it."""
        again = [packed for _, packed in self._arriving] if self.exchanges > self._reached else []
        if again and self._sent is not self._is_source:
            self._turn_around(again[0])
        self._arriving = [(self._group.broadcast(packed.flat, 0), packed) for packed in again]
        if again and self._watchers:
            none = torch.zeros(len(self._large), dtype=torch.int64, device=self._device)
            self._changed = self._group.allreduce([none]), none

    def _turn_around(self, small: "_Packed") -> None:
        """Switch between sending and receiving the buffers, because another worker is now the lowest rank."""
        self._sent = not self._sent
        if self._sent:
            small.pack()
            self._mark_completed()
        else:  # Undo `_hold`.
            self._small, self._incoming, self._completed = self._incoming, self._small, self.exchanges - 1

    def _wait(self) -> None:
        while self.exchanges > self._reached:
            try:
                for work, _ in self._arriving:
                    work.wait()
                return
            except RuntimeError as error:
                self._group.recover(error)

    def _lay_out(self, slots: list[BufferSlot]) -> None:
        small = [p for p in slots if p.nbytes <= SMALL_BYTES]
        self._slots = slots
        self._small = _Packed(small, self._device) if small else None
        self._incoming = _Packed(small, self._device) if small else None
        self._copy = _Packed(small, self._device) if small else None
        self._large = [p for p in slots if p.nbytes > SMALL_BYTES]
        self.mark_synchronized()
        self._changed = None

    def _search(self) -> None:
        """Look for buffers that the model has gained or lost, and adopt the new set once all workers have the same one.

        If the ring breaks, try again next time.
        """
        known = {(p.name, p.key): p for p in self._slots}
        found = [known.get((p.name, p.key), p) for p in _slots(self._model)]
        layout = repr([(p.name, tuple(p.like.shape), p.like.dtype) for p in found])
        digest = int.from_bytes(hashlib.sha256(layout.encode()).digest()[:7], "big")
        both = torch.tensor([digest, -digest], dtype=torch.int64, device=self._device)
        try:
            self._group.allreduce([both], ReduceOp.MAX).wait()
        except RuntimeError as error:
            self._group.recover(error)
            return
        greatest, least = both.tolist()
        others = len(found) != len(self._slots) or any(map(is_not, found, self._slots))
        if greatest == -least and others:
            self._lay_out(found)
            self._layout_changed = True

    def _count_changes(self) -> None:
        """Start counting the workers on which each large buffer has changed."""
        changed = torch.stack([watcher.changed_flag(self._device) for watcher in self._watchers])
        for watcher in self._watchers:
            watcher.reset()
        self._large_changed = self._large_changed or bool(changed.any())
        self._changed = self._group.allreduce([changed]), changed

    def _send_large(self) -> None:
        """Broadcast all large buffers on a device, in place where possible, so that they need no further memory."""
        self._large_changed = True
        for slot in self._large:
            tensor = slot.tensor()
            if tensor is not None and tensor.is_contiguous() and tensor.device.type == self._device.type:
                try:
                    self._group.broadcast(tensor.detach().view(-1).view(torch.uint8), 0).wait()
                except RuntimeError as error:
                    self._group.recover(error)
            else:
                self._send_packed([slot])

    def _send_packed(self, slots: Sequence[BufferSlot]) -> None:
        packed = _Packed(slots, self._device)
        self._send(packed)
        self._wait()
        self._arriving.clear()
        if not self._sent:
            packed.unpack()

    def _send_changed(self) -> None:
        """Broadcast the large buffers that have changed, and wait for them."""
        indices = [index for index, count in enumerate(self._read_counts()) if count]
        if not indices:
            return
        self._large_changed = True
        self._send_packed([self._large[index] for index in indices])
        for index in indices:
            self._watchers[index].reset()

    def _read_counts(self) -> list[int]:
        if self._changed is None:
            return []
        work, counts = self._changed
        try:
            work.wait()
        except RuntimeError:  # The next reduction handles the broken ring, which is not repaired after any change.
            return []
        return counts.tolist()

    def _send(self, packed: "_Packed") -> None:
        if self._sent:
            packed.pack()
        self._arriving.append((self._group.broadcast(packed.flat, 0), packed))


class _Packed:
    """Buffers of any dtype in one byte tensor. The widest elements come first, so that all are aligned."""

    def __init__(self, slots: Sequence[BufferSlot], device: torch.device) -> None:
        self._slots = sorted(slots, key=lambda p: -p.like.element_size())
        self.flat = torch.zeros(sum(p.nbytes for p in slots), dtype=torch.uint8, device=device)
        pieces = self.flat.split([p.nbytes for p in self._slots])
        self._views = [
            piece.view(p.like.dtype).view(p.like.shape) for piece, p in zip(pieces, self._slots, strict=True)
        ]

    def pack(self) -> None:
        """Copy the buffers into the byte tensor."""
        pairs = [(v, t) for v, p in zip(self._views, self._slots, strict=True) if (t := p.tensor()) is not None]
        if pairs:
            copy_each([v for v, _ in pairs], [t for _, t in pairs])

    def unpack(self) -> None:
        """Copy the byte tensor into the buffers."""
        pairs = [(t, v) for v, p in zip(self._views, self._slots, strict=True) if (t := p.tensor()) is not None]
        if pairs:
            copy_each([t for t, _ in pairs], [v for _, v in pairs])


def _watch(buffer: BufferSlot) -> TensorWatcher:
    return TensorWatcher(lambda: [buffer.tensor()], sampled=lambda: [0])


def _slots(model: torch.nn.Module) -> Iterator[BufferSlot]:
    seen = set()
    for prefix, module in model.named_modules():
        for key, tensor in buffer_table(module).items():
            if tensor is not None and tensor.numel() and id(tensor) not in seen:
                seen.add(id(tensor))
                yield BufferSlot(
                    f"{prefix}.{key}".lstrip("."), buffer_table(module), key, torch.empty_like(tensor, device="meta")
                )
