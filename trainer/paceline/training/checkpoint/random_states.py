"""Save and restore the global random generators."""

import random
import sys
from array import array
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from paceline.base._torch import device as devices
from paceline.training.data.sampling import mix

WORD = "I"  # The `array` type code of the 4-byte words in Python's and NumPy's generator states.


def random_states() -> dict[str, Any]:
    """Return the current states. They are hex strings, which serialize several times faster than tensors or lists."""
    version, words, gauss = random.getstate()
    found: dict[str, Any] = {
        "torch": torch.get_rng_state().numpy().tobytes().hex(),
        "python": (version, array(WORD, words).tobytes().hex(), gauss),
    }
    if (device := torch.accelerator.current_accelerator()) is not None and (states := _device_states(device)):
        found[device.type] = states
        if len(states) > 1:
            found["device"] = devices.module(device).current_device()
    numpy: Any = sys.modules.get("numpy")
    if numpy is not None:
        kind, keys, *rest = numpy.random.get_state()
        found["numpy"] = (kind, keys.tobytes().hex(), *rest)
    return found


def set_random_states(saved: Mapping[str, Any]) -> None:
    """Restore the states, for as many GPUs as there are now."""
    own = saved["torch"]
    torch.set_rng_state(torch.frombuffer(bytearray.fromhex(own), dtype=torch.uint8) if isinstance(own, str) else own)
    version, words, gauss = saved["python"]
    random.setstate((version, tuple(_numbers(words)), gauss))
    if (device := torch.accelerator.current_accelerator()) is not None and device.type in saved:
        _set_device_states(device, saved[device.type], saved.get("device"))
    if "numpy" in saved:
        import numpy

        kind, keys, *rest = saved["numpy"]
        state: Any = (kind, _numbers(keys), *rest)
        numpy.random.set_state(state)


def reseed(rank: int) -> None:
    """Reseed a new worker, so that it draws other numbers than the worker whose state it started from."""
    seed = mix(torch.initial_seed(), rank)
    torch.manual_seed(seed)
    random.seed(seed)
    numpy: Any = sys.modules.get("numpy")
    if numpy is not None:
        numpy.random.seed(seed % (1 << 32))


def _device_states(device: torch.device) -> list[torch.Tensor]:
    """Return the state of each device of this type, without initializing a runtime that the script has not used."""
    module = devices.module(device)
    if not devices.has_streams(device):
        return [module.get_rng_state()] if module.is_available() else []
    return list(module.get_rng_state_all()) if module.is_initialized() and module.is_available() else []


def _set_device_states(device: torch.device, states: Sequence[torch.Tensor], used: int | None) -> None:
    """Restore each device's random generator.

    `used` is the index of the device that the saving worker trained on. This worker may train on another index, so its
    current device gets that state.
    """
    module = devices.module(device)
    if not module.is_available():
        return
    if devices.has_streams(device):
        module.set_rng_state_all(states[: module.device_count()])
        if used is not None:
            module.set_rng_state(states[used])
    else:
        module.set_rng_state(states[0])


def _numbers(saved: Any) -> Sequence[int]:
    """Decode a hex string, or the tensor or list that older checkpoints have."""
    if isinstance(saved, str):
        return array(WORD, bytes.fromhex(saved))
    found: Sequence[int] = saved.tolist() if isinstance(saved, torch.Tensor) else saved
    return found
