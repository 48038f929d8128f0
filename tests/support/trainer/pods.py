"""Helpers for the tests of `reduceInPod`."""

from typing import Any

import torch
from safetensors.torch import load_file

from tests.support.runs import Outcome


def pods(strategy: str = "Synchronous", reduces: bool = True, **spec: Any) -> dict[str, Any]:
    """Return the arguments of `manifest` for two pods of two workers."""
    servers = {"strategy": strategy, "reduceInPod": reduces} | spec.pop("parameterServer", {})
    return {"workers": 2, "processes": 2, "parameterServer": servers} | spec


def final_weights(outcome: Outcome) -> dict[str, torch.Tensor]:
    assert outcome.code == 0, outcome.output
    return load_file(outcome.folder / "weights.safetensors")
