"""Recover the OSError behind a safetensors failure, because the library raises one error type for everything."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from safetensors import SafetensorError

NUMBER = re.compile(r"\(os error (\d+)\)")


@contextmanager
def as_os_errors(path: Path) -> Iterator[None]:
    """Convert system errors from writing `path` to OSError, so that callers can recognise a full disk."""
    try:
        yield
    except SafetensorError as error:
        match = NUMBER.search(str(error))
        if match is None:
            raise
        raise OSError(int(match[1]), os.strerror(int(match[1])), str(path)) from error
