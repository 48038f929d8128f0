"""Reads JSON that is nested too deep for Python: without that, whoever may write one object could blind the operator.

No schema bounds `metadata.managedFields`. The API server keeps 10,000 levels of it, and puts them into every list and
watch of that kind, of which Python's decoder then reads nothing (RecursionError). Nothing that deep is ever looked at.
"""

import json
import re
from typing import Any

KEPT_LEVELS = 100
NEXT_BRACKET = re.compile(r'(?:[^"{}\[\]]++|"(?:[^"\\]++|\\.)*+")*+([{}\[\]])')  # that is in no string


def read_everywhere() -> None:
    """From now on, by `json.loads` in this process: kopf calls it, and takes no other decoder."""
    json._default_decoder = Decoder()  # type: ignore[attr-defined]


class Decoder(json.JSONDecoder):
    """Of a text that is too deep, what is beyond KEPT_LEVELS is read as null."""

    def decode(self, s: str, *_: Any) -> Any:
        """What the text says. Raises ValueError."""
        try:
            return super().decode(s)
        except RecursionError:
            return super().decode(cut(s, KEPT_LEVELS))


def cut(text: str, levels: int) -> str:
    """JSON with null for each object and array that is within so many others."""
    parts, kept_from, at, depth = list[str](), 0, 0, 0
    while found := NEXT_BRACKET.match(text, at):
        at, opens = found.end(), found[1] in "{["
        if opens and depth == levels:
            parts += text[kept_from : at - 1], "null"
        depth += 1 if opens else -1
        if not opens and depth == levels:
            kept_from = at
    return "".join(parts) + (text[kept_from:] if depth <= levels else "")
