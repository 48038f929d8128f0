"""A batch of an epoch that passes, for a script that does not do without: what comes of it counts nowhere.

A script that goes on from a checkpoint is given no batch of the epochs that were made before. One that uses after its
loop what only a batch gives (the last loss, a mean of all) fails there. It is started once more, and rehearses each of
these epochs with one batch.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from paceline.telemetry.worker.phase_hooks import Observer


class Rehearsed:
    """What a script has done with such a batch."""

    has_stepped = False


@contextmanager
def rehearsal(
    models: Sequence[torch.nn.Module], optimizers: Iterable[torch.optim.Optimizer], observer: Observer
) -> Iterator[Rehearsed]:
    """Within it the optimizers make no step; at its end gradients and buffers are what they were."""
    with ExitStack() as stack:
        done = Rehearsed()
        for optimizer in optimizers:
            stack.callback(_without_step(optimizer, done))
        for model in dict.fromkeys(models):
            stack.callback(_kept_gradients(model))
            stack.callback(_kept_buffers(model))
        yield done
    observer.clock.end_step()
    observer.device.end_step()
    observer.step_ended()


def _without_step(optimizer: torch.optim.Optimizer, done: Rehearsed) -> Callable[[], None]:
    """Let step() do nothing, but call a closure; gives what undoes that."""
    own = vars(optimizer)
    before = own.get("step")

    def step(closure: Callable[[], Any] | None = None, **_: Any) -> Any:
        done.has_stepped = True
        optimizer._opt_called = True  # type: ignore[attr-defined] # schedulers look whether it was
        return None if closure is None else closure()

    step._wrapped_by_lr_sched = True  # type: ignore[attr-defined] # as above
    own["step"] = step

    def put_back() -> None:
        if before is None:
            del own["step"]
        else:
            own["step"] = before

    return put_back


def _kept_gradients(model: torch.nn.Module) -> Callable[[], None]:
    held = [(parameter, parameter.grad) for parameter in model.parameters()]
    for parameter, _ in held:
        parameter.grad = None

    def put_back() -> None:
        for parameter, gradient in held:
            parameter.grad = gradient

    return put_back


def _kept_buffers(model: torch.nn.Module) -> Callable[[], None]:
    """They stand under their names: a module may put another tensor there."""
    tables = [module._buffers for module in model.modules()]
    held = [(table, key, it, it.detach().clone()) for table in tables for key, it in table.items() if it is not None]

    def put_back() -> None:
        for table, key, tensor, values in held:
            if not torch.equal(tensor, values):
                tensor.detach().copy_(values)
            table[key] = tensor

    return put_back
