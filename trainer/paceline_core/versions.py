"""The releases of torch and the frameworks that Paceline is tested with.

This module imports only the standard library, so that it can be used where neither torch nor Paceline is installed.
"""

import re

# For each library, the oldest and newest releases that are known to have the private names that Paceline needs.
KNOWN_GOOD = {"torch": ("2.8", "2.16"), "transformers": ("5.3", "5.27"), "lightning": ("2.5.6", "2.6.6")}


def release(version: str) -> tuple[int, ...]:
    """Return the leading numbers of a version, such as (2, 8, 0) for NGC's `2.8.0a0+5228986c39.nv25.06`."""
    match = re.match(r"\d+(\.\d+)*", version)
    return tuple(map(int, match[0].split("."))) if match else ()


def is_too_old(version: str, library: str = "torch") -> bool:
    """Return True if a version precedes the oldest supported release. A pre-release counts as its release."""
    return release(version) < release(KNOWN_GOOD[library][0])


def is_newer_than_tested(version: str, library: str = "torch") -> bool:
    """Return True if a version follows the newest tested release. If that is 2.16, then 2.16.1 counts as tested."""
    newest = release(KNOWN_GOOD[library][1])
    return release(version)[: len(newest)] > newest
