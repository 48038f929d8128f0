"""The options with which `run` and `submit` take a script instead of a manifest."""

import argparse
import re
import sys
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

from paceline.base.manifest import scripts
from paceline.base.manifest.scripts import Script
from paceline_core import modes
from paceline_core.errors import SpecError

OPTIONS = ("workers", "strategy", "gpus", "cpus", "memory", "env", "collect_garbage_every")
SECONDS = {"s": 1, "m": 60, "h": 3600}
QUANTITY = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)(m|k|[KMGTPE]i|[MGTPE])?")


class CommandParser(argparse.ArgumentParser):
    """A subcommand's parser. If it takes a script, the words after `--` are the script's arguments."""

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse the command's own words. argparse cannot take more positionals after an option."""
        words = list(sys.argv[1:] if args is None else args)
        end = words.index("--") if "--" in words else 0
        if self.get_default("arguments") is None or not any(map(scripts.is_script, words[:end])):
            return super().parse_known_args(words, namespace)
        options, unknown = super().parse_known_args(words[:end], namespace)
        options.arguments = words[end + 1 :]
        return options, unknown


def add(parser: argparse.ArgumentParser, in_cluster: bool) -> None:
    """Add the options that describe a script's training."""
    group = parser.add_argument_group("with a script", "Put the script's own arguments after --.")
    workers = f"number of workers{' (pods)' * in_cluster} for a script (default: {scripts.DEFAULT_WORKERS})"
    group.add_argument("--workers", type=count, metavar="N", help=workers)
    strategy = f"{modes.either()} (default: {scripts.DEFAULT_STRATEGY})"
    group.add_argument("--strategy", choices=modes.names(), metavar="NAME", help=strategy)
    garbage = "collect garbage on all workers together, after every Nth step (default: automatically)"
    group.add_argument("--collect-garbage-every", type=count, metavar="N", help=garbage)
    if in_cluster:
        group.add_argument("--gpus", type=count, metavar="N", help="NVIDIA GPUs per pod, each with its own process")
        group.add_argument("--cpus", type=_quantity, metavar="N", help="CPUs per pod")
        group.add_argument("--memory", type=_quantity, metavar="SIZE", help="memory per pod, such as 16Gi")
        group.add_argument(
            "--env", type=assignment, action="append", metavar="NAME=VALUE", help="set a variable, through a Secret"
        )
    parser.set_defaults(arguments=())


def add_checkpoint_interval(parser: argparse.ArgumentParser) -> None:
    """Add --checkpoint-every."""
    default = f"default with --storage: {scripts.CHECKPOINT_SECONDS // 60}m"
    text = f"steps between checkpoints, a time such as 30s, 10m or 1h, or 0 for none ({default})"
    parser.add_argument("--checkpoint-every", type=interval, metavar="N|TIME", help=text)


def script_of(options: argparse.Namespace) -> Script | None:
    """Return the script that the options describe, or None if they name a manifest. Raises SpecError."""
    given = {name: value for name in OPTIONS if (value := getattr(options, name, None)) is not None}
    if not scripts.is_script(options.file):
        if given:
            flag = next(iter(given)).replace("_", "-")
            raise SpecError([f"--{flag} applies only to a script (.py); set it in {options.file}"])
        return None
    if not options.file.is_file():
        raise SpecError([f"{options.file}: there is no such script; check its path"])
    given["env"] = dict(given.get("env", ()))
    return Script(options.file, options.arguments, **given)


def count(text: str) -> int:
    """Parse an option's value as a number that is not negative."""
    if not (text.isascii() and text.isdigit()):
        raise argparse.ArgumentTypeError(f"{text!r} is not a count; use a whole number such as 4")
    return int(text)


def interval(text: str) -> int | timedelta:
    """Parse an option's value as a number of steps or a time."""
    match = re.fullmatch(r"([0-9]{1,9})([smh]?)", text)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not an interval; use steps, such as 500, or a time, such as 10m")
    return timedelta(seconds=int(match[1]) * SECONDS[match[2]]) if match[2] else int(match[1])


def _quantity(text: str) -> str:
    if not QUANTITY.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a Kubernetes quantity; use one like 4, 500m or 16Gi")
    return text


def assignment(text: str) -> tuple[str, str]:
    """Parse an option's value as NAME=VALUE."""
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise argparse.ArgumentTypeError(f"{text!r} has no name and value; use NAME=VALUE")
    return name, value
