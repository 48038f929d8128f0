"""Private state of DistributedDataParallel."""

from torch.nn.parallel import DistributedDataParallel

from paceline.base._torch import compat


def allows_uneven_inputs(wrapper: DistributedDataParallel) -> bool:
    """Return True once the wrapper has been used in `join()`, in which workers make different numbers of steps.

    If torch does not say, return True, because weights that may differ must not fail the training.
    """
    return bool(compat.attribute(wrapper, "_join_config.enable", "the workers' weights are not compared", True))
