"""Detect every change that a script makes to its parameters, which the servers' next reply would otherwise undo.

A write through `.data`, NumPy or a kernel may change none of the elements that a TensorWatcher samples. So each step
also compares a checksum of each parameter, which takes two passes over the weights.
"""

from collections.abc import Callable, Iterable

import torch
from xxhash import xxh3_64_intdigest

from paceline.base._torch.device import Readback
from paceline.training._torch.tensor_watcher import SAMPLES, Changed, TensorWatcher, in_memory_order
from paceline.training.backends.parameter_server.client.device_gradients import fingerprint


class ParameterWatcher(TensorWatcher):
    """A strict TensorWatcher that also finds the writes between its samples."""

    def reset(self) -> None:
        """Make the tensors' current values the baseline."""
        super().reset()
        self._hashes, self._fingerprints = self._checksums(self._layouts.keys() - self._copies.keys())

    def start_comparison(self) -> Callable[[], Changed]:
        """Start looking for changes, and return a function that waits for the device and returns `changes()`."""
        layouts = self._layouts_of(self._current(), [*self._hashes, *self._fingerprints])
        # A tensor that has moved counts as changed anyway.
        hashes, fingerprints = self._checksums(index for index in layouts if layouts[index] == self._layouts[index])
        flags = []
        for device in {each.device for each in fingerprints.values()}:
            own = [index for index, each in fingerprints.items() if each.device == device]
            now, before = (torch.cat([each[index] for index in own]) for each in (fingerprints, self._fingerprints))
            flags.append(Readback((now != before).any()))
        read_samples = super().start_comparison()

        def read() -> Changed:
            sampled = read_samples()
            missed = {index for index, value in hashes.items() if value != self._hashes[index]}
            if any(flag.wait() for flag in flags):
                missed |= {index for index, each in fingerprints.items() if not each.equal(self._fingerprints[index])}
            self.compare_whole(missed)
            return Changed(sorted(missed.union(sampled.certain)), [n for n in sampled.possible if n not in missed])

        return read

    def _checksums(self, indices: Iterable[int]) -> tuple[dict[int, int], dict[int, torch.Tensor]]:
        """Return the hashes of the tensors on the CPU, and the fingerprints of the others, which stay on the device."""
        tensors = self._current()
        hashes = {}
        fingerprints = {}
        for index in indices:
            tensor = tensors[index]
            if tensor is None or tensor.numel() <= SAMPLES:
                continue
            if tensor.is_cpu:
                hashes[index] = xxh3_64_intdigest(in_memory_order(tensor).contiguous().numpy().data)
            else:
                fingerprints[index] = fingerprint(in_memory_order(tensor))
        return hashes, fingerprints
