"""The private function with which `accelerate launch` merges its configuration file into its flags."""

from argparse import Namespace
from importlib import import_module
from typing import Any


def complete(flags: Namespace) -> Any:
    """Fill in the flags that were not given, and return the configuration file's contents, or None without one."""
    _, config, _ = import_module("accelerate.commands.launch")._validate_launch_command(flags)
    return config
