"""Private state of DistributedDataParallel."""

from torch.nn.parallel import DistributedDataParallel


def allows_uneven_inputs(wrapper: DistributedDataParallel) -> bool:
    """Return True once the wrapper has been used in `join()`, in which workers make different numbers of steps."""
    return bool(getattr(getattr(wrapper, "_join_config", None), "enable", False))
