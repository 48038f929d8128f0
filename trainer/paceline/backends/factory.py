"""Choose the backend for a training's topology and strategy."""

import torch

from paceline.backends.all_reduce.backend import AllReduceBackend
from paceline.backends.base import TrainingBackend, WorkerContext
from paceline.backends.local_steps.backend import LocalStepsBackend
from paceline.backends.parameter_server.client.backend import ParameterServerBackend
from paceline.control.collectives.rendezvous_store import RendezvousStore


def connect(
    context: WorkerContext,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    total_steps: int | None,
    store: RendezvousStore | None = None,
) -> TrainingBackend:
    """Create the backend, and join the training with the first model. `store` is one that is already open."""
    spec = context.launch.spec
    backend: TrainingBackend
    if spec.ring:
        backend = AllReduceBackend(context, model, optimizer, total_steps, store)
    elif spec.knobs.local is not None:
        backend = LocalStepsBackend(context)
    else:
        backend = ParameterServerBackend(context)
    backend.add(model, optimizer, total_steps)
    return backend
