"""A baseline: a plain synchronous parameter server on torch.distributed.rpc, with its default transports or only TCP."""

import sys
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import rpc

from benchmarks.shaped_models import build


class _Server:
    """The weights, and the gradients that have arrived for the next update."""

    def __init__(self, settings: dict[str, Any]) -> None:
        model, self._optimizer = build(settings["model"], settings["optimizer"])
        self._parameters = list(model.parameters())
        self._workers = settings["workers"]
        self._lock = threading.Lock()
        self._all_here = threading.Barrier(self._workers, action=self._update)

    def exchange(self, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        with self._lock:
            for parameter, gradient in zip(self._parameters, gradients, strict=True):
                parameter.grad = gradient if parameter.grad is None else parameter.grad.add_(gradient)
        self._all_here.wait()
        return [parameter.detach() for parameter in self._parameters]

    def _update(self) -> None:
        for parameter in self._parameters:
            parameter.grad.div_(self._workers)
        self._optimizer.step()
        self._optimizer.zero_grad()


_served: list[_Server] = []


def _exchange(gradients: list[torch.Tensor]) -> list[torch.Tensor]:
    return _served[0].exchange(gradients)


def _join(rank: int, settings: dict[str, Any]) -> None:
    tcp = {"_transports": ["uv"], "_channels": ["mpt_uv", "basic"]} if settings["only_tcp"] else {}
    options = rpc.TensorPipeRpcBackendOptions(init_method=f"file://{settings['folder']}/store", rpc_timeout=300, **tcp)
    rpc.init_rpc(f"process-{rank}", rank=rank, world_size=settings["workers"] + 1, rpc_backend_options=options)


def serve(settings: dict[str, Any]) -> None:
    """Serve until the benchmark ends."""
    _served.append(_Server(settings))
    _join(0, settings)
    sys.stdin.read()


def worker(model: torch.nn.Module, _: Any, settings: dict[str, Any]) -> Callable[[torch.Tensor], None]:
    """Connect, and return the function that makes a step."""
    _join(settings["rank"] + 1, settings)
    parameters = list(model.parameters())

    def step(batch: torch.Tensor) -> None:
        model.zero_grad()
        model(batch).backward()
        weights = rpc.rpc_sync("process-0", _exchange, ([parameter.grad for parameter in parameters],))
        for parameter, new in zip(parameters, weights, strict=True):
            parameter.data = new

    return step
