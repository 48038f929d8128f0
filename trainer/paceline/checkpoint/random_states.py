"""The states of the global random generators, as a checkpoint has them."""

import random
import sys
from array import array
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from paceline.data.sampling import mix

WORD = "I"  # the 4 bytes of which the states of Python's and of numpy's generator consist, as `array` calls them


def random_states() -> dict[str, Any]:
    """The states now, as texts: tensors, and numbers one by one, take several times as long to write."""
    version, words, gauss = random.getstate()
    found: dict[str, Any] = {
        "torch": torch.get_rng_state().numpy().tobytes().hex(),
        "python": (version, array(WORD, words).tobytes().hex(), gauss),
    }
    if torch.cuda.is_available() and torch.cuda.is_initialized():
        found["cuda"] = torch.cuda.get_rng_state_all()
    numpy: Any = sys.modules.get("numpy")
    if numpy is not None:
        kind, keys, *rest = numpy.random.get_state()
        found["numpy"] = (kind, keys.tobytes().hex(), *rest)
    return found


def set_random_states(held: Mapping[str, Any]) -> None:
    """Set them to these; of GPUs as many as there are now."""
    own = held["torch"]
    torch.set_rng_state(torch.frombuffer(bytearray.fromhex(own), dtype=torch.uint8) if isinstance(own, str) else own)
    version, words, gauss = held["python"]
    random.setstate((version, tuple(_numbers(words)), gauss))
    if "cuda" in held and torch.cuda.is_available():
        torch.cuda.set_rng_state_all(held["cuda"][: torch.cuda.device_count()])
    if "numpy" in held:
        import numpy

        kind, keys, *rest = held["numpy"]
        state: Any = (kind, _numbers(keys), *rest)
        numpy.random.set_state(state)


def draw_otherwise(rank: int) -> None:
    """Have a worker that was not there before draw other numbers than the one whose state it has."""
    seed = mix(torch.initial_seed(), rank)
    torch.manual_seed(seed)
    random.seed(seed)
    numpy: Any = sys.modules.get("numpy")
    if numpy is not None:
        numpy.random.seed(seed % (1 << 32))


def _numbers(held: Any) -> Sequence[int]:
    """Of a text, or as checkpoints of before have them: of a tensor, or one by one."""
    if isinstance(held, str):
        return array(WORD, bytes.fromhex(held))
    found: Sequence[int] = held.tolist() if isinstance(held, torch.Tensor) else held
    return found
