"""Private state of DistributedDataParallel."""

from torch.nn.parallel import DistributedDataParallel

from paceline.base._torch import compat
from paceline.base._torch.introspection import is_called_from

PERIODIC_AVERAGING = "PostLocalSGDOptimizer.step"
NOT_COMPARED = "the workers' weights are not compared"


def allows_uneven_inputs(wrapper: DistributedDataParallel) -> bool:
    """Return True once the wrapper has been used in `join()`, in which workers make different numbers of steps.

    If torch does not say, return True, because weights that may differ must not fail the training.
    """
    return bool(compat.attribute(wrapper, "_join_config.enable", NOT_COMPARED, True))


def lets_replicas_differ(wrapper: DistributedDataParallel) -> bool:
    """Return True if the running optimizer step may leave the workers with different weights on purpose.

    That is so in local SGD, and with uneven inputs.
    """
    hooks = compat.attribute(wrapper, "_comm_hooks", NOT_COMPARED, ())
    return (
        not wrapper.require_backward_grad_sync
        or allows_uneven_inputs(wrapper)
        or any(getattr(hook, "__name__", "") == "post_localSGD_hook" for hook, _ in hooks)
        or is_called_from(PERIODIC_AVERAGING)
    )
