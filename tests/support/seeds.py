"""The seed and the size of randomized tests."""

import os

DEFAULT_SEED = 1


def chosen_seed() -> int:
    """Return PACELINE_SEED, which `make sweep` draws for each run, or a fixed seed so that other runs are alike."""
    return int(os.environ.get("PACELINE_SEED", DEFAULT_SEED))


def examples(in_sweep: int) -> int:
    """Return the number of examples for a Hypothesis test: all with a chosen seed, otherwise a quarter."""
    return in_sweep if "PACELINE_SEED" in os.environ else in_sweep // 4
