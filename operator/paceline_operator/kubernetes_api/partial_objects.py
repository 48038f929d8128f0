"""Reads of pods, and of long lists, only what the operator looks at: the rest is skipped, and never built.

That is nine tenths of an ordinary pod, and all that its template can make large: `spec`, `managedFields`, and labels
and annotations of others. Values are of any type, so that one odd object leaves the list that it is in readable.
"""

import json
from collections.abc import Callable
from typing import Any, TypedDict

import msgspec

from paceline_operator.objects import labels

Read = Callable[[bytes], Any]  # raises ValueError


def _only(*names: str, **parts: Any) -> Any:
    """The type of an object of which these fields are read whole, and of `parts` what their types say."""
    return TypedDict("Partial", dict.fromkeys(names, Any) | parts, total=False)  # type: ignore[operator]


def _reader(wanted: Any) -> Read:
    decoder = msgspec.json.Decoder(wanted)

    def read(text: bytes) -> Any:
        try:
            return decoder.decode(text)
        except (msgspec.DecodeError, RecursionError):  # managedFields may be of any depth, and hold half a character
            return msgspec.convert(json.loads(text), wanted)

    return read


METADATA = _only(
    "name", "namespace", "uid", "resourceVersion", "creationTimestamp",
    "deletionTimestamp", "deletionGracePeriodSeconds", "finalizers",
    labels=_only(labels.TRAINING, labels.ROLE, labels.ORDINAL, labels.ATTEMPT),
    annotations=_only(labels.INCARNATION, labels.FAILURES),
    ownerReferences=list[_only("kind", "name", "uid")],  # type: ignore[misc]
)  # fmt: skip
OBJECT = _only("kind", "status", "code", "reason", "message", metadata=METADATA)  # the last three: of a Status
one = _reader(OBJECT)
event = _reader(_only("type", object=OBJECT))
page = _reader(_only("metadata", items=list[OBJECT] | None))  # type: ignore[valid-type]
