"""Settings and plugins that apply to all tests."""

import os

os.environ["OMP_NUM_THREADS"] = "1"  # Set before torch is imported: more threads change the order of sums.

pytest_plugins = ["pytester", "tests.support.tiers"]
