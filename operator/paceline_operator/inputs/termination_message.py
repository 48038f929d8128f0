"""Parse the JSON object in a termination message, even if the kubelet has cut it. Pure.

The kubelet divides 12 KiB among a pod's containers and keeps the start of each message. Webhooks add containers, so a
process cannot know its share.
"""

import json
import re
from itertools import accumulate
from typing import Any

from paceline_core import errors

STARTS = ('{"kind": ', '{"summary": ', '{"results": ', '{"symptom": ')  # Anything else is the end of a log.
LONGEST = 4096  # characters
MAX_DEPTH = 100  # From 3.12 on, Python decodes deeper values than its own functions can traverse.
# A string, which may lack its end, or a structural character.
TOKEN = re.compile(r'"(?:[^"\\]|\\u[0-9a-fA-F]{4}|\\[^u])*(?P<closed>")?|[{}\[\],]')
# Older trainers write `victim` last, where it is cut off first.
VICTIMS = (errors.PeerLost.__name__, *(kind.__name__ for kind in errors.PeerLost.__subclasses__()))


def details(message: str) -> dict[str, Any]:
    """Parse a termination message into its fields. For a truncated one, return the fields that can be recovered."""
    whole = _object(message)
    if whole is not None or not message.startswith(STARTS):
        return whole or {}
    left = next((found for text in _completions(message[:LONGEST]) if (found := _object(text)) is not None), {})
    return {"victim": left["kind"] in VICTIMS, **left} if "kind" in left else left


def _object(text: str) -> dict[str, Any] | None:
    try:
        value = json.loads(text, cls=json.JSONDecoder)  # The plain decoder fails fast on deep nesting.
    except (ValueError, RecursionError):  # Pods are not trusted.
        return None
    return value if isinstance(value, dict) and not _is_too_deep(text) else None


def _is_too_deep(text: str) -> bool:
    if text.count("{") + text.count("[") <= MAX_DEPTH:
        return False
    changes = ((token[0] in ("{", "[")) - (token[0] in ("}", "]")) for token in TOKEN.finditer(text))
    return any(depth > MAX_DEPTH for depth in accumulate(changes))


def _completions(text: str) -> list[str]:
    """Return candidate repairs of a truncated JSON object, the best first.

    A top-level string is kept even if it was cut. Other cut values are dropped, because a truncated number would be
    wrong.
    """
    depth = 0
    deepest = 1 if text.startswith(STARTS[0]) else 2  # A summary's fields are one level down.
    completions = []
    for token in TOKEN.finditer(text):
        if token[0] in ("{", "["):
            depth += 1
        elif token[0] in ("}", "]"):
            depth -= 1
        elif token[0] == "," and depth <= deepest:
            completions = [text[: token.start()] + "}" * depth]
        elif token[0] != "," and depth == 1:
            ending = "}" if token["closed"] else '"}'
            completions = [text[: token.end()] + ending, *completions[-1:]]
            if not token["closed"]:
                break
    return completions
