"""Pure functions that compare manifests field by field."""

from collections.abc import Iterator, Sequence
from typing import Any

from paceline.base.manifest import nodes
from paceline.base.manifest.redaction import redacted
from paceline.base.terminal.text import printable

NOT_SET = "not set"
LONGEST = 200  # Maximum characters per value.
MAX_ROWS = 200


def differences(manifests: Sequence[str]) -> list[tuple[str, ...]]:
    """Return a row for each field that differs, with its path and its value in each manifest. Raises BadYaml.

    An environment variable that differs gets a row, but its values are redacted.
    """
    written = [_fields_of(text) for text in manifests]
    shown = [_fields_of(redacted(text)) for text in manifests]
    paths = dict.fromkeys(path for fields in written for path in fields)
    different = [path for path in paths if len({fields.get(path, NOT_SET) for fields in written}) > 1]
    return [(path, *(fields.get(path, NOT_SET) for fields in shown)) for path in different[:MAX_ROWS]]


def _fields_of(text: str) -> dict[str, str]:
    return {
        printable(path): printable(value, LONGEST)
        for document in nodes.compose(text)
        for path, value in _fields(nodes.data(document), "")
    }


def _fields(value: Any, path: str) -> Iterator[tuple[str, str]]:
    """Yield (path, value) for each field. List items are identified by their name if they have one, else by index."""
    if isinstance(value, dict) and value:
        for key, child in value.items():
            yield from _fields(child, f"{path}.{key}" if path else str(key))
    elif isinstance(value, list) and any(isinstance(child, dict | list) for child in value):
        for number, child in enumerate(value):
            name = child.get("name", number) if isinstance(child, dict) else number
            yield from _fields(child, f"{path}[{name}]")
    elif path:
        yield path, " ".join(map(str, value)) if isinstance(value, list) else str(value)
