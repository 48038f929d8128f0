"""Buffers, as the statistics of BatchNorm: every worker takes those of worker 0 at each step.

They are found by their names: a module may put another tensor in a buffer's place. Small ones travel together at each
step; a large one, as a causal mask of 16 MiB, only after it changed on any worker.

Where a ring is made anew (paceline/worker/all_reduce/recovery), who lacks the small ones of an exchange takes
them from a worker that has them.
"""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import is_not
from typing import Any

import torch
from torch.distributed import ReduceOp

from paceline._torch.tensor_watcher import TensorWatcher
from paceline._torch.tensors import buffer_table, copy_each
from paceline_core.errors import PeerLost

SMALL_BYTES = 64 * 1024
SEARCH_STEPS = 1000  # between two searches for buffers that were registered meanwhile


@dataclass
class Place:
    """Where a buffer is: under `key` of a module's dictionary; a tensor of another shape there stays by itself."""

    name: str
    holder: dict[str, torch.Tensor | None]
    key: str
    like: torch.Tensor = field(repr=False)  # on the meta device: shape and dtype

    def tensor(self) -> torch.Tensor | None:
        """What is there now."""
        found = self.holder.get(self.key)
        fits = found is not None and found.shape == self.like.shape and found.dtype == self.like.dtype
        return found if fits else None

    @property
    def nbytes(self) -> int:
        """Its size."""
        return self.like.numel() * self.like.element_size()


class Buffers:
    """The buffers of one model. `begin` sends them, `end` waits for them."""

    def __init__(self, model: torch.nn.Module, group: Any, device: torch.device) -> None:
        self._model, self._group, self._device = model, group, device
        self._sent = False  # by this worker, in the exchange in progress
        self.exchanges = 0
        self._arriving: list[tuple[Any, _Packed]] = []
        self._changed: tuple[Any, torch.Tensor] | None = None  # of the step before, by large buffer
        self._places: list[Place] = []
        self._large_changed = False  # a large one, at any time
        self._laid_out_anew = False
        self._reached = 0  # exchanges that others have completed, and the small buffers of the last of them
        self._given: torch.Tensor | None = None
        self._held = 0  # the exchange of which the small buffers are packed
        self._small: _Packed | None = None  # of that exchange
        self._coming: _Packed | None = None  # of the one in progress
        self._noted: _Packed | None = None  # when the script asked for a batch
        self._noted_after = 0  # the exchange before that
        self._lay_out(list(_places(model)))
        if self._small:
            self._small.pack()

    def __bool__(self) -> bool:
        return bool(self._small or self._large)

    @torch.no_grad()
    def begin(self) -> None:
        """Begin to send worker 0's."""
        self.exchanges += 1
        if self.exchanges > self._reached:
            self._begin()

    @torch.no_grad()
    def end(self) -> None:
        """Take them."""
        if self.exchanges > self._reached:
            self._wait()
        if self.exchanges <= self._reached:
            self.take()
        elif not self._sent:
            for _, packed in self._arriving:
                packed.unpack()
            self._hold()
        self._arriving.clear()

    @property
    def _is_source(self) -> bool:
        """The lowest worker that is here."""
        return bool(self._group.rank() == 0)

    def _begin(self) -> None:
        first = self.exchanges == self._reached + 1  # of a group that was made anew: others may have searched before
        if (self.exchanges in (2, 10, 100) or self.exchanges % SEARCH_STEPS == 0) and not first:
            self._search()
            if self.exchanges <= self._reached:  # others have gone on, and completed it
                return
        self._sent = self._is_source
        if self._coming:
            self._send(self._coming)
            if self._sent:
                self._hold()
        if self._large:
            self._send_changed()

    def _hold(self) -> None:
        """This worker has the small buffers of the exchange."""
        self._small, self._coming, self._held = self._coming, self._small, self.exchanges

    @property
    def held(self) -> int:
        """The last exchange of which this worker has all."""
        return self._held if self._small else self.exchanges

    def packed(self) -> torch.Tensor:
        """The small ones of that exchange, as bytes."""
        return self._small.flat if self._small else torch.empty(0, dtype=torch.uint8, device="cpu")

    def go_on(self, exchanges: int, reached: int, given: torch.Tensor | None) -> None:
        """So many exchanges were made here, and `reached` by others: what came of the last is `given`.

        Raises PeerLost when it is of other buffers than these.
        """
        if given is not None and len(given) != len(self.packed()):
            raise PeerLost(f"{len(given)} bytes of buffers came from another worker, and here are {len(self.packed())}")
        self.exchanges, self._reached, self._given = exchanges, reached, given

    def small(self) -> list[torch.Tensor]:
        """Those that travel at each step."""
        return [t for p in self._places if p.nbytes <= SMALL_BYTES and (t := p.tensor()) is not None]

    def note(self) -> None:
        """The script asks for a batch: copy the small ones."""
        if self._noted:
            self._noted.pack()
            self._noted_after = self._held

    def noted(self) -> torch.Tensor:
        """The small ones as they were then, as bytes."""
        return self._noted.flat if self._noted else torch.empty(0, dtype=torch.uint8, device="cpu")

    def noted_others(self) -> bool:
        """Whether those were others than the exchange before had made them."""
        if not (self._noted and self._small and self._coming):
            return False
        before = self._small if self._held == self._noted_after else self._coming
        return not torch.equal(before.flat, self._noted.flat)

    def set_noted(self, given: torch.Tensor) -> None:
        """Set the small ones to what another worker has noted."""
        if self._noted:
            self._noted.flat.copy_(given)
            self._noted.unpack()

    def obstacle(self) -> str | None:
        """Why what is under way could not be sent again over another group, if so."""
        if self._laid_out_anew or [(p.name, p.like.shape) for p in _places(self._model)] != [
            (p.name, p.like.shape) for p in self._places
        ]:
            return "buffers were registered while the training ran"
        if self._large_changed or any(watcher.changed_flag(self._device) for watcher in self._watchers):
            return "a large buffer has changed"
        return None

    def take(self) -> None:
        """What was given, if this is the exchange of it."""
        if self._small and self._given is not None and self.exchanges == self._reached:
            self._small.flat.copy_(self._given)
            self._small.unpack()
            self._held, self._given = self.exchanges, None

    def are_set(self) -> None:
        """All were set to those of another worker: of the small ones those of the last exchange count."""
        if self._small:
            self._small.unpack()
        self.were_set_alike()

    def were_set_alike(self) -> None:
        """Every worker has set them to the same."""
        self._watchers = [_watch(buffer) for buffer in self._large]

    def drain(self) -> None:
        """The group is broken: wait until nothing is on its way any more."""
        for work, _ in self._arriving:
            with suppress(RuntimeError):
                work.wait()
        if self._changed is not None:
            work, counts = self._changed
            with suppress(
                RuntimeError
            ):  # each knows its own, and who takes the lost one's place sees what that changed
                work.wait()
                self._large_changed = self._large_changed or bool(counts.any())
        self._changed = None

    def send_again(self) -> None:
        """Send over another group what was on its way, unless others have it."""
        again = [packed for _, packed in self._arriving] if self.exchanges > self._reached else []
        if again and self._sent is not self._is_source:
            self._turn_around(again[0])
        self._arriving = [(self._group.broadcast(packed.flat, 0), packed) for packed in again]
        if again and self._large:
            none = torch.zeros(len(self._large), dtype=torch.int64, device=self._device)
            self._changed = self._group.allreduce([none]), none

    def _turn_around(self, small: "_Packed") -> None:
        """Another worker is the lowest now: send the small ones in its place, or take them from it."""
        self._sent = not self._sent
        if self._sent:
            small.pack()
            self._hold()
        else:  # as before they were packed
            self._small, self._coming, self._held = self._coming, self._small, self.exchanges - 1

    def _wait(self) -> None:
        waits = True
        while waits and self.exchanges > self._reached:
            try:
                for work, _ in self._arriving:
                    work.wait()
                waits = False
            except RuntimeError as error:
                self._group.recover(error)

    def _lay_out(self, places: list[Place]) -> None:
        small = [p for p in places if p.nbytes <= SMALL_BYTES]
        self._places = places
        self._small = _Packed(small, self._device) if small else None
        self._coming = _Packed(small, self._device) if small else None
        self._noted = _Packed(small, self._device) if small else None
        self._large = [p for p in places if p.nbytes > SMALL_BYTES]
        self._watchers = [_watch(buffer) for buffer in self._large]
        self._changed = None

    def _search(self) -> None:
        """Look for new buffers; they travel once every worker has the same. If the group breaks, look the next time."""
        known = {(p.name, p.key): p for p in self._places}
        found = [known.get((p.name, p.key), p) for p in _places(self._model)]
        layout = repr([(p.name, tuple(p.like.shape), p.like.dtype) for p in found])
        digest = int.from_bytes(hashlib.sha256(layout.encode()).digest()[:7], "big")
        both = torch.tensor([digest, -digest], dtype=torch.int64, device=self._device)
        try:
            self._group.allreduce([both], ReduceOp.MAX).wait()
        except RuntimeError as error:
            self._group.recover(error)
            return
        greatest, least = both.tolist()
        others = len(found) != len(self._places) or any(map(is_not, found, self._places))
        if greatest == -least and others:
            self._lay_out(found)
            self._laid_out_anew = True

    def _send_changed(self) -> None:
        """What changed since the step before, as that step's question to all workers found; and ask anew."""
        changed = torch.stack([watcher.changed_flag(self._device) for watcher in self._watchers])
        for watcher in self._watchers:
            watcher.reset()
        self._large_changed = self._large_changed or changed.device.type != "cpu" or bool(changed.any())
        if self._changed is not None:
            work, counts = self._changed
            work.wait()
            travelling = [p for p, count in zip(self._large, counts.tolist(), strict=True) if count]
            if travelling:
                self._large_changed = True
                self._send(_Packed(travelling, self._device))
        self._changed = self._group.allreduce([changed]), changed

    def _send(self, packed: "_Packed") -> None:
        if self._sent:
            packed.pack()
        self._arriving.append((self._group.broadcast(packed.flat, 0), packed))


class _Packed:
    """Buffers of any dtype as one run of bytes. In the run, wide elements come first: so all are aligned."""

    def __init__(self, places: Sequence[Place], device: torch.device) -> None:
        self._places = sorted(places, key=lambda p: -p.like.element_size())
        self.flat = torch.zeros(sum(p.nbytes for p in places), dtype=torch.uint8, device=device)
        pieces = self.flat.split([p.nbytes for p in self._places])
        self._views = [
            piece.view(p.like.dtype).view(p.like.shape) for piece, p in zip(pieces, self._places, strict=True)
        ]

    def pack(self) -> None:
        """Copy the buffers as they now are."""
        pairs = [(v, t) for v, p in zip(self._views, self._places, strict=True) if (t := p.tensor()) is not None]
        if pairs:
            copy_each([v for v, _ in pairs], [t for _, t in pairs])

    def unpack(self) -> None:
        """Set the buffers."""
        pairs = [(t, v) for v, p in zip(self._views, self._places, strict=True) if (t := p.tensor()) is not None]
        if pairs:
            copy_each([t for t, _ in pairs], [v for _, v in pairs])


def _watch(buffer: Place) -> TensorWatcher:
    return TensorWatcher(lambda: [buffer.tensor()], sampled=lambda: [0])


def _places(model: torch.nn.Module) -> Iterator[Place]:
    seen = set()
    for prefix, module in model.named_modules():
        for key, tensor in buffer_table(module).items():
            if tensor is not None and tensor.numel() and id(tensor) not in seen:
                seen.add(id(tensor))
                yield Place(
                    f"{prefix}.{key}".lstrip("."), buffer_table(module), key, torch.empty_like(tensor, device="meta")
                )
