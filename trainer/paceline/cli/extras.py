"""The extras that commands need. A command declares one with `parser.set_defaults(extra="trainer")`."""

from importlib.util import find_spec

from paceline_core.errors import SpecError

# Only modules without which nothing trains, so that an environment assembled by hand is not refused.
MODULES = {"trainer": ("torch", "numpy", "safetensors", "prometheus_client", "cryptography", "xxhash")}


def check_installed(extra: str) -> None:
    """Raise SpecError if a module of the extra is missing. Nothing is imported, because torch takes seconds."""
    for module in MODULES[extra]:
        if find_spec(module) is None:
            cure = f"pip install '/path/to/paceline[{extra}]'"
            raise SpecError([f"this command needs the extra `{extra}` ({module} is not installed): {cure}"])
