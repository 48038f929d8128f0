"""The seed and the size of randomized tests."""

import os

DEFAULT_SEED = 1


def chosen_seed() -> int:
    """Return PACELINE_SEED, which `make sweep` draws for each run, or a fixed seed so that other runs are alike."""
    return int(os.environ.get("PACELINE_SEED", DEFAULT_SEED))


def is_sweep() -> bool:
    """Return True if tests should run at full size: in `make sweep`, or when one is repeated with its seed."""
    return "PACELINE_SEED" in os.environ


def examples(in_sweep: int) -> int:
    """Return the number of examples for a Hypothesis test: a quarter outside the sweep."""
    return in_sweep if is_sweep() else in_sweep // 4
