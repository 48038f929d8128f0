"""Parse the JSON object in a termination message. Pure."""

import json
from typing import Any

LONGEST = 4096  # characters
MAX_DEPTH = 100  # From 3.12 on, Python decodes deeper values than its own functions can traverse.


def details(message: str) -> dict[str, Any]:
    """Return the fields of a termination message, or {} for any other text, such as the end of a log."""
    try:
        value = json.loads(message, cls=json.JSONDecoder)  # The plain decoder fails fast on deep nesting.
    except (ValueError, RecursionError):  # Pods are not trusted.
        return {}
    return value if isinstance(value, dict) and not _is_too_deep(value) else {}


def _is_too_deep(value: dict[str, Any]) -> bool:
    level: list[Any] = [value]
    for _ in range(MAX_DEPTH):
        items = (item for each in level for item in (each.values() if isinstance(each, dict) else each))
        level = [item for item in items if isinstance(item, dict | list)]
        if not level:
            return False
    return True
