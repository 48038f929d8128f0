"""Extend the modules that multiprocessing's fork server imports. The public API can only replace the list."""

import multiprocessing
import multiprocessing.forkserver


def preloaded() -> list[str]:
    """Return the modules that the fork server will import when it starts."""
    return list(multiprocessing.forkserver._forkserver._preload_modules)  # type: ignore[attr-defined]


def add_preload(module: str) -> None:
    """Make the fork server import a module too, unless it is already running."""
    if module not in preloaded():
        multiprocessing.set_forkserver_preload([*preloaded(), module])
