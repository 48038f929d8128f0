"""A pytest plugin that forks the Python processes of tests, unless they are marked `real_start`."""

import os
import subprocess
import sys
from collections.abc import Generator

import pytest

from tests.support.forking import ForkingPopen, SpawnedTemplate

TEMPLATE = pytest.StashKey[SpawnedTemplate]()


def pytest_configure(config: pytest.Config) -> None:
    if sys.platform == "linux":
        if hasattr(config, "workerinput") and os.getpgrp() != os.getpid():
            # Linux shares the CPUs equally among sessions, and each process of a training has its own.
            # In one session, all pytest-xdist workers together would get the share of a single trainer.
            os.setsid()
        patch = pytest.MonkeyPatch()
        patch.setattr(subprocess, "Popen", ForkingPopen)
        config.add_cleanup(patch.undo)
        config.stash[TEMPLATE] = template = SpawnedTemplate()
        config.add_cleanup(template.close)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Choose for the whole test, including the module fixtures that it sets up."""
    forks = not item.get_closest_marker("real_start")
    ForkingPopen.template = item.config.stash.get(TEMPLATE, None) if forks else None
    try:
        return (yield)
    finally:
        ForkingPopen.template = None
