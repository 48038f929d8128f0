"""Lightning has two packages with the same code but distinct classes: `lightning.pytorch` and `pytorch_lightning`."""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

_FABRIC = {"lightning.pytorch": "lightning.fabric", "pytorch_lightning": "lightning_fabric"}
_is_legacy = "lightning" not in sys.modules and ("pytorch_lightning" in sys.modules or find_spec("lightning") is None)
# The package that the integration's classes derive from, and the one that a script may use nonetheless.
MAIN, OTHER = reversed(_FABRIC) if _is_legacy else _FABRIC

pl: Any = import_module(MAIN)
LightningEnvironment: Any = import_module(f"{MAIN}.plugins.environments").LightningEnvironment
worker_init_function = import_module(f"{_FABRIC[MAIN]}.utilities.seed").pl_worker_init_function


def is_a(value: object, *names: str) -> bool:
    """Return True if the value is an instance of a Lightning class with one of these names, of either package."""
    return any(kind.__name__ in names and kind.__module__.startswith((MAIN, OTHER)) for kind in type(value).__mro__)


def is_of_other_package(value: object) -> bool:
    """Return True if the value's class derives from one in the package OTHER."""
    return any(kind.__module__.startswith(OTHER) for kind in type(value).__mro__)


def overrides(owner: object, hook: str) -> bool:
    """Return True if a callback or a LightningModule implements a hook."""
    definer = getattr(getattr(owner, hook), "__qualname__", "").partition(".")[0]
    return definer not in ("Callback", "ModelHooks", "CheckpointHooks")


def for_other_package(strategy: type) -> type:
    """Return a subclass that both packages accept as a strategy, and that inherits its defaults from OTHER."""
    parallel = (import_module(f"{package}.strategies").ParallelStrategy for package in (OTHER, MAIN))
    return type(strategy.__name__, (strategy, type("ParallelStrategy", tuple(parallel), {})), {})
