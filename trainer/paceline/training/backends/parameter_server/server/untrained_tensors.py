"""Frozen parameters and buffers (such as BatchNorm's), which are sent unsharded and only when they change."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from paceline.training.checkpoint.frozen_files import FrozenFiles
from paceline.training.model.signature import TensorInfo
from paceline.training.model.tensor_bytes import Data


@dataclass(frozen=True)
class UntrainedTensor:
    """One tensor's bytes, the worker that sent them, and the sequence number (`when`) of that delivery."""

    data: Data
    when: int
    worker: int


class UntrainedTensors:
    """The latest value of each untrained tensor, keyed by its index in the signature."""

    def __init__(self, infos: Sequence[TensorInfo]) -> None:
        self._infos = infos
        self._held: dict[int, UntrainedTensor] = {}
        self.files = FrozenFiles()
        self._clock = 0
        self._sent_at: dict[int, int] = {}  # By worker: the last sequence number that it has seen.

    @property
    def are_initialized(self) -> bool:
        """Return True once a worker's tensors have been stored, which happens only after all have joined."""
        return self._clock > 0

    def take(self, worker: int, tensors: Mapping[int, Data]) -> None:
        """Store the tensors that a worker sent."""
        self._clock += 1
        self._held |= {number: UntrainedTensor(data, self._clock, worker) for number, data in tensors.items()}

    def news(self, worker: int, everything: bool = False, touched: Collection[int] = ()) -> dict[int, Data]:
        """Return the tensors to send to a worker: those that others changed since its last reply.

        The `touched` ones, which the worker changed itself, are included to reset them.
        """
        known = self._sent_at.get(worker, -1)
        self._sent_at[worker] = self._clock
        return {
            number: tensor.data
            for number, tensor in sorted(self._held.items())
            if everything or number in touched or (tensor.when > known and tensor.worker != worker)
        }

    def held(self) -> dict[int, Data]:
        """Return each tensor's bytes, keyed by its index in the signature."""
        return {number: tensor.data for number, tensor in self._held.items()}

    def all(self) -> dict[str, Data]:
        """Return each tensor's bytes, keyed by name."""
        return {self._infos[number].name: tensor.data for number, tensor in self._held.items()}
