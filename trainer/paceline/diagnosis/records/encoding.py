"""Write records as JSON lines with the standard library alone. Readers decode and check them with msgspec."""

import json
from dataclasses import MISSING, fields
from functools import cache
from typing import Any

from paceline.base.json_text import Number, finite


def json_line(record: object) -> bytes:
    """Return a dataclass as one line of JSON, without the fields that have their default value."""
    return f"{_ENCODER.encode(record)}\n".encode()


def _set_fields(record: Any) -> dict[str, Any]:
    found = {}
    for name, default in _defaults(record.__class__):
        value = getattr(record, name)
        if value != default:
            found[name] = finite(value, str) if type(value) is Number or name == "values" else value
    return found


@cache
def _defaults(kind: type) -> list[tuple[str, Any]]:
    """Return each field's name and default, which is MISSING if it has none. Raises TypeError for another type."""
    found = []
    for field in fields(kind):
        default = field.default if field.default_factory is MISSING else field.default_factory()
        found.append((field.name, default))
    return found


_ENCODER = json.JSONEncoder(default=_set_fields, separators=(",", ":"), check_circular=False)
