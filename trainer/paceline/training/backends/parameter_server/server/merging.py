"""Merge the workers' local-step changes into a mean that is weighted by sample count."""

from collections.abc import Callable, Mapping

import torch

from paceline.training.backends.parameter_server.server.shard import Push, Shard, mean_of
from paceline_core.knobs import LocalRounds


class Merging:
    """The merge state of one shard.

    A change that missed its update is included in the next one. It is accumulated here, because the worker's gradient
    buffer is needed again.

    Model buffers (the signature's second parameter group) are set to the workers' mean. Changes that are based on an
    older version are ignored for them.
    """

    def __init__(self, shard: Shard, local: LocalRounds, gained: Callable[[float], None] = lambda _: None) -> None:
        self._shard = shard
        self._local = local
        self._gained = gained  # Called with each update's gain.
        # For each slice of the current update: <momentum, mean change> and the squared norm of the mean change.
        self._products = list[tuple[float, float]]()
        self._late = list[list[torch.Tensor]]()  # By bucket and slice: the weighted sum of the late changes.
        self._weight = 0.0  # The sum of their weights.

    def postpone(self, worker: int, push: Push) -> None:
        """Keep a worker's change for the next update."""
        if not self._late:
            self._late = [
                [
                    torch.zeros(p.shape, dtype=torch.promote_types(p.dtype, torch.float32), device="cpu")
                    for p in b.slices
                ]
                for b in self._shard.parameters
            ]
        for totals, change in zip(self._late, self._shard.gradients(worker), strict=True):
            for total, piece in zip(totals, change.slices, strict=True):
                total.add_(piece, alpha=push.weight)
        self._weight += push.weight

    def average(self, index: int, pushes: Mapping[int, Push], version: int) -> None:
        """Set one bucket's gradient to the mean change. `version` is that of the current parameters."""
        shard = self._shard
        changes = {worker: shard.received(worker, index) for worker in pushes}
        for position, (cut, leaf) in enumerate(zip(shard.buckets[index].slices, shard.leaves[index], strict=True)):
            is_buffer = shard.signature.groups[cut.parameter] > 0
            counted = {w: push for w, push in sorted(pushes.items()) if not is_buffer or push.version == version}
            late = 0.0 if is_buffer else self._weight
            total = sum(push.weight for push in counted.values()) + late
            count = max(1, len(counted))
            parts = [
                (changes[w].slices[position], push.weight * count / total)
                for w, push in counted.items()
                if cut.parameter not in push.absent
            ]
            if late:
                parts.append((self._late[index][position].to(shard.device), count / total))
            leaf.grad = mean_of(parts, count).to(leaf.dtype) if parts else None
            if leaf.grad is not None and not is_buffer:
                self._measure(leaf.grad, shard.optimizers[index].state.get(leaf, {}).get("momentum_buffer"))

    def _measure(self, change: torch.Tensor, momentum: torch.Tensor | None) -> None:
        """Accumulate the dot products that determine the next update's gain. Without momentum, it is constant."""
        if self._local.momentum:
            flat = change.view(-1).float()
            along = 0.0 if momentum is None else float(flat.dot(momentum.view(-1).float()))
            self._products.append((along, float(flat.dot(flat))))

    def updated(self, scale: float) -> None:
        """Report the gain and clear the late changes after an update. `scale` is its clipping factor."""
        if square := sum(square for _, square in self._products):
            self._gained(gain(self._local, sum(along for along, _ in self._products) / square, scale))
        self._products.clear()
        if self._weight:
            self._weight = 0.0
            for totals in self._late:
                for total in totals:
                    total.zero_()


def gain(local: LocalRounds, correlation: float, scale: float = 1.0) -> float:
    """Return how far an update moves along the mean change D, as a multiple of D.

    SGD with momentum mu sets b <- mu b + s D and moves by lr b, or with Nesterov momentum by lr (s D + mu b). The
    `scale` s is 1 unless the change is clipped. `correlation` is <b, D> / <D, D> for the previous b: momentum amplifies
    changes that point the same way round after round.
    """
    if local.nesterov:
        return local.learning_rate * (scale * (1 + local.momentum) + local.momentum**2 * correlation)
    return local.learning_rate * (scale + local.momentum * correlation)
