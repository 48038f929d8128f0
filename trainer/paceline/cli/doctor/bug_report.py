"""The file of `paceline doctor --report`: the findings, the libraries' versions and the ends of failed runs' logs."""

import os
import platform
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from textwrap import indent

import paceline
from paceline.base.files import private_writing
from paceline.doctor.findings import CheckRow, table
from paceline_core.errors import SpecError
from paceline_core.manifest.secret_values import HIDDEN, has_secret_form, has_secret_name, hidden_in, looks_secret

LIBRARIES = ("torch", "triton", "numpy", "transformers", "accelerate", "lightning", "pytorch-lightning", "deepspeed")
LOG_LINES = 60
SHORTEST_SECRET = 6  # Characters. A shorter value, such as a session's number, also occurs in harmless text.


def check_writable(path: Path) -> None:
    """Raise SpecError if the report cannot be written. Call this before the checks, which take a long time."""
    target = path if os.path.exists(path) else path.parent
    if os.path.isdir(path) or not os.path.isdir(path.parent) or not os.access(target, os.W_OK):
        raise SpecError([f"--report {path}: cannot be written; name a file in a writable folder"])


def write(path: Path, findings: Sequence[CheckRow], logs: Mapping[str, Path], environment: Mapping[str, str]) -> None:
    """Write the report. `logs` holds the log folder of each failed run, by its check. Raises SpecError."""
    # Secrets are hidden before any text is cut, because a part of one would not be recognized.
    rows = [replace(finding, detail=_without_secrets(finding.detail, environment)) for finding in findings]
    parts = ["# paceline doctor", ", ".join(_versions()), table(rows)]
    try:
        for check, folder in logs.items():
            for log in sorted(folder.glob("*.log")):
                if lines := _without_secrets(log.read_text("utf-8", "replace"), environment).splitlines():
                    parts += [f"## {check}: the end of {log.name}", indent("\n".join(lines[-LOG_LINES:]), "    ")]
        private_writing.write_output(path, ("\n\n".join(parts) + "\n").encode())
    except OSError as error:
        raise SpecError([f"--report {path}: cannot be written: {error.strerror}"]) from None


def _versions() -> Iterator[str]:
    yield f"Paceline {paceline.__version__}, Python {platform.python_version()}, {platform.platform()}"
    for library in LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            yield f"{library} {metadata.version(library)}"


def _without_secrets(text: str, environment: Mapping[str, str]) -> str:
    """Return the text with likely secrets hidden: the values of such variables, and similar words or assignments."""
    values = [
        value
        for name, value in environment.items()
        if (has_secret_name(name) or looks_secret(name, value)) and len(value) >= SHORTEST_SECRET
    ]
    for value in sorted(values, key=len, reverse=True):
        text = text.replace(value, HIDDEN)
    text = hidden_in(re.sub(r"\S+", lambda word: HIDDEN if has_secret_form(word[0]) else word[0], text))
    assignment = rf"\b(\w+)=(?!{re.escape(HIDDEN)})\S+"
    return re.sub(assignment, lambda found: f"{found[1]}={HIDDEN}" if has_secret_name(found[1]) else found[0], text)
