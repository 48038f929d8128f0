"""Mask the values of a pod's own Secrets in its output and its errors. Outside a pod, nothing is masked.

The operator names the variables and the mount paths that come from Secrets. It does not know the keys of a Secret in
`envFrom`, so it adds that Secret again with a prefix, and the entrypoint turns those copies into names.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Iterator, MutableMapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from paceline_core.lifecycle.secret_sources import COPY_PREFIX, VARIABLE

MASK = "***"
MIN_LENGTH = 8  # A shorter value, such as `true` or a port, would also match ordinary output.
MIN_PASSWORD_LENGTH = 4
PASSWORD_NAME = re.compile(r"pass|pwd|secret|token|key", re.IGNORECASE)
TOKEN = re.compile(r"[\w+/.~-]{16,}")  # Within a longer value, such as a file of credentials. It must have a digit.
MAX_FILE_BYTES = 64 << 10
REREAD_SECONDS = 10  # The kubelet updates a mounted Secret.
_environment = dict(os.environ)  # A script may remove a variable after it has read it.


def adopt_copies(environment: MutableMapping[str, str]) -> None:
    """Replace the copies of `envFrom` variables with their names. The entrypoint calls this before any output."""
    if VARIABLE in environment:
        copies = [name for name in environment if name.startswith(COPY_PREFIX)]
        for name in copies:
            del environment[name]
        names = [name.removeprefix(COPY_PREFIX) for name in copies]
        environment[VARIABLE] = json.dumps([*json.loads(environment[VARIABLE]), *names])
        _environment.update(environment)
        _texts.cache_clear()


def masked(text: str) -> str:
    """Return a text with MASK in place of each secret. Call this before cutting the text."""
    for secret in _texts(time.monotonic() // REREAD_SECONDS):
        text = text.replace(secret, MASK)
    return text


def masked_bytes(data: bytes) -> bytes:
    """Return output in any encoding with MASK in place of each secret."""
    return masked(data.decode(errors="surrogateescape")).encode(errors="surrogateescape")


@lru_cache(maxsize=1)
def _texts(_period: float) -> list[str]:
    """Return the texts to mask, longest first: each line of a value, the tokens in it, and their escaped forms."""
    found = set()
    for name, value in _values():
        if value.startswith("/") and all(map(os.path.exists, value.split(os.pathsep))):
            continue  # Tracebacks need the folders of `--env PYTHONPATH=...`.
        lines = [line.strip() for line in value.strip().splitlines()]
        least = MIN_PASSWORD_LENGTH if len(lines) == 1 and PASSWORD_NAME.search(name) else MIN_LENGTH
        tokens = [token for token in TOKEN.findall(value) if any(map(str.isdigit, token))]
        for text in (*lines, *tokens):
            if len(text) >= least:
                found |= {text, repr(text)[1:-1], json.dumps(text)[1:-1]}
    return sorted(found, key=len, reverse=True)


def _values() -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each variable and each small text file that comes from a Secret."""
    for source in json.loads(_environment.get(VARIABLE, "[]")):
        if not source.startswith("/"):
            yield source, _environment.get(source, "")
            continue
        files = [Path(folder, name) for folder, _, names in os.walk(source) for name in names]
        for file in files or [Path(source)]:
            with suppress(OSError, UnicodeError):
                if file.stat().st_size <= MAX_FILE_BYTES:
                    yield file.name, file.read_text("utf-8")
