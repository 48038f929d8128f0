"""`torch.sim`: the functions of `torch.cuda` that other accelerators have too, and the simulation's own."""

import time
from contextlib import nullcontext

import torch

from torch_sim.memory import usage
from torch_sim.timeline import Event, Stream, clock, current_stream, default, synchronize

__all__ = ["Event", "Stream", "current_stream", "synchronize"]
generator = torch.Generator()
syncs = clock.syncs
errors = clock.errors
copied = usage.copied
collective_seconds = 0.0  # The duration of each collective, once all ranks have started it.


def work(seconds):
    """Occupy the current stream."""
    current_stream().submit(seconds=seconds)


def host_work(seconds):
    """Occupy the host."""
    clock.advance(clock.now() + seconds)


def skip_waits():
    """Move this process's clock forward from now on, instead of sleeping."""
    clock.skips = True
    time.perf_counter = clock.now


def is_available():
    return True


def is_initialized():
    return True


def _is_in_bad_fork():
    return False


def device_count():
    return 1


def current_device():
    return 0


def set_device(device):
    index = device if isinstance(device, int) else torch.device(device).index
    if index:
        raise RuntimeError("invalid device ordinal")


def device(_):
    return nullcontext()


def get_device_name(device=None):
    return "Simulated accelerator"


def get_amp_supported_dtype():
    return [torch.float16, torch.bfloat16]


def default_stream(device=None):
    return default


def stream(chosen):
    return chosen or nullcontext()


def pinned_bytes():
    """Return the pinned host memory that is in use."""
    return usage.pinned


def memory_allocated(device=None):
    return usage.allocated


memory_reserved = memory_allocated


def max_memory_allocated(device=None):
    return usage.peak


def reset_peak_memory_stats(device=None):
    usage.peak = usage.allocated


def mem_get_info(device=None):
    return usage.capacity - usage.allocated, usage.capacity


def empty_cache():
    pass


def manual_seed_all(seed):
    generator.manual_seed(seed)


def get_rng_state(device=None):
    return generator.get_state()


def set_rng_state(state, device=None):
    generator.set_state(state)


def get_rng_state_all():
    return [get_rng_state()]


def set_rng_state_all(states):
    for state in states:
        set_rng_state(state)
