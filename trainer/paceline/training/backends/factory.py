"""Choose the backend for a training's topology, strategy and model."""

import torch

from paceline.base.parameters import trained_parameters
from paceline.training.backends.all_reduce.backend import AllReduceBackend
from paceline.training.backends.base import TrainingBackend, WorkerContext
from paceline.training.backends.parameter_server.client.backend import ParameterServerBackend
from paceline.training.backends.parameter_server.local_steps.backend import LocalStepsBackend
from paceline.training.backends.parameter_server.pod.exchange import PodExchange
from paceline.training.backends.sharded import setup
from paceline.training.backends.sharded.backend import ShardedBackend
from paceline.training.backends.unmodified.backend import UnmodifiedBackend
from paceline.training.model.description import is_sharded
from paceline_core.errors import UsageError


def connect(
    context: WorkerContext,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    total_steps: int | None,
    unmodified: UnmodifiedBackend | None = None,
) -> TrainingBackend:
    """Create the backend, and join the training with the first model.

    If an `unmodified` backend exists, the new one takes over its connections.
    """
    spec = context.launch.spec
    store = unmodified.hand_over() if unmodified else None
    backend: TrainingBackend
    if is_sharded(model, trained_parameters(optimizer)):
        if not spec.ring:
            raise UsageError(setup.NEEDS_RING)
        backend = ShardedBackend(
            context, model, optimizer, total_steps, store, unmodified.connections() if unmodified else ()
        )
    elif spec.ring:
        backend = AllReduceBackend(context, model, optimizer, total_steps, store)
    elif spec.knobs.local is not None:
        backend = LocalStepsBackend(context)
    elif spec.reduces_in_pod:
        backend = ParameterServerBackend(context, PodExchange)
    else:
        backend = ParameterServerBackend(context)
    backend.add(model, optimizer, total_steps)
    return backend
