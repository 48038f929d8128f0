"""Save and restore the totals of `self.log` and torchmetrics in an epoch. Both keep them in private attributes."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import torch

MAX_ELEMENTS = 10_000  # In one state of a metric.


class EpochTotals:
    """The totals of one Trainer, which are stored as numbers and lists."""

    def __init__(self, trainer: Any) -> None:
        self._results = trainer.fit_loop.epoch_loop._results
        self._module = trainer.lightning_module
        # Totals and their batch sizes, by key. Lightning creates an entry only when the script logs its key.
        self._restored: dict[str, tuple[float, int]] = {}
        self._initial_metrics = self._metrics()  # Finding them takes too long for each batch.

    def in_use(self) -> list[str]:
        """Return the names of the logged values and metrics that have a total."""
        metrics = [name for name, metric in self._initial_metrics.items() if metric.update_called]
        return [result.meta.name for result in self._logged().values()] + metrics

    def state_dict(self) -> dict[str, Any]:
        """Return the totals. A metric whose state cannot be stored has None."""
        logged = {
            key: (result.value.item(), int(getattr(result, "cumulated_batch_size", 0)))
            for key, result in self._logged().items()
        }
        metrics = {name: _stored(metric) for name, metric in self._metrics().items() if metric.update_called}
        return {"logged": logged | self._restored, "metrics": metrics}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> list[str]:
        """Replace the totals, and return the names of the metrics whose state was not stored."""
        if state is None:
            return []
        self._results.reset()
        self._restored = dict(state["logged"])
        self.add_restored()
        for name, metric in self._metrics().items():
            if (stored := state["metrics"].get(name)) is not None:
                metric._update_count, values = stored
                for key, (dtype, value) in values.items():
                    setattr(metric, key, torch.tensor(value, dtype=getattr(torch, dtype), device=metric.device))
        return [name for name, stored in state["metrics"].items() if stored is None]

    def add_restored(self) -> None:
        """Add each restored total to Lightning's entry for that key, once the entry exists."""
        for key in self._restored.keys() & self._results.keys():
            result = self._results[key]
            total, size = self._restored.pop(key)
            value = torch.tensor(total, dtype=result.value.dtype, device=result.value.device)
            is_extreme = result.meta.is_max_reduction or result.meta.is_min_reduction
            result.value = result.meta.reduce_fx(result.value, value) if is_extreme else result.value + value
            if result.meta.is_mean_reduction:
                result.cumulated_batch_size = result.cumulated_batch_size + size
            result.has_reset = False

    def end_epoch(self) -> None:
        """Drop the restored totals of keys that the rest of the epoch did not log."""
        self.add_restored()
        self._restored.clear()

    def _logged(self) -> dict[str, Any]:
        results = self._results.items()
        return {key: each for key, each in results if each.is_tensor and each.meta.on_epoch and not each.has_reset}

    def _metrics(self) -> dict[str, Any]:
        kind = getattr(sys.modules.get("torchmetrics"), "Metric", ())
        return {name: module for name, module in self._module.named_modules() if isinstance(module, kind)}


def _stored(metric: Any) -> tuple[int, dict[str, tuple[str, Any]]] | None:
    states = metric.metric_state
    if not all(_is_small(state) for state in states.values()):
        return None
    values = {key: (str(state.dtype).removeprefix("torch."), state.tolist()) for key, state in states.items()}
    return metric.update_count, values


def _is_small(state: object) -> bool:
    return isinstance(state, torch.Tensor) and state.numel() <= MAX_ELEMENTS and not state.is_complex()
