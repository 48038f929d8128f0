"""Parse JSON that is nested too deeply for Python. Otherwise anyone who can write one object could blind the operator.

No schema bounds `metadata.managedFields`. The API server stores up to 10,000 levels of it and includes them in every
list and watch of that kind, which Python's decoder then fails to read (RecursionError). The operator never uses
anything that deep.

kopf accepts no custom decoder, so Python's default one is replaced.
"""

import json
import re
from typing import Any

KEPT_LEVELS = 100
NEXT_BRACKET = re.compile(r'(?:[^"{}\[\]]++|"(?:[^"\\]++|\\.)*+")*+([{}\[\]])')  # Skips brackets inside strings.


def read_everywhere() -> None:
    """Make `json.loads` use `Decoder` in the whole process, because kopf calls it and accepts no other decoder."""
    json._default_decoder = Decoder()  # type: ignore[attr-defined]


class Decoder(json.JSONDecoder):
    """A JSON decoder that, if a document is too deep, reads everything below KEPT_LEVELS as null."""

    def decode(self, s: str, *_: Any) -> Any:
        """Return the decoded document. Raises ValueError."""
        try:
            return super().decode(s)
        except RecursionError:
            return super().decode(cut(s, KEPT_LEVELS))


def cut(text: str, levels: int) -> str:
    """Return the JSON text with null in place of each object or array nested inside `levels` others."""
    parts = list[str]()
    kept_from = 0
    at = 0
    depth = 0
    while match := NEXT_BRACKET.match(text, at):
        at = match.end()
        opens = match[1] in "{["
        if opens and depth == levels:
            parts += text[kept_from : at - 1], "null"
        depth += 1 if opens else -1
        if not opens and depth == levels:
            kept_from = at
    return "".join(parts) + (text[kept_from:] if depth <= levels else "")
