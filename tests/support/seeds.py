"""The seed of randomized tests."""

import os

DEFAULT_SEED = 1


def chosen_seed() -> int:
    """Return PACELINE_SEED, which `make sweep` draws for each run, or a fixed seed so that other runs are alike."""
    return int(os.environ.get("PACELINE_SEED", DEFAULT_SEED))
