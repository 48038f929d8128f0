"""Decode only the fields that the operator uses from pods and long lists. The rest is skipped and never built.

The skipped part is nine tenths of a typical pod, and includes everything that its template can inflate: most of
`spec`, `managedFields`, and third-party labels and annotations. Values may have any type, so that one malformed object
does not make its whole list unreadable.
"""

import json
from collections.abc import Callable
from typing import Any, TypedDict

import msgspec

from paceline_operator.objects import labels
from paceline_operator.objects.node_preferences import DO_NOT_EVICT

Read = Callable[[bytes], Any]  # Raises ValueError.


def _only(*names: str, **parts: Any) -> Any:
    """Return an object type that decodes the fields `names` in full and the fields `parts` as their types specify."""
    return TypedDict("Partial", dict.fromkeys(names, Any) | parts, total=False)  # type: ignore[operator]


def _reader(wanted: Any) -> Read:
    decoder = msgspec.json.Decoder(wanted)

    def read(text: bytes) -> Any:
        try:
            return decoder.decode(text)
        # managedFields may have any depth, and may contain an unpaired surrogate.
        except (msgspec.DecodeError, RecursionError):
            return msgspec.convert(json.loads(text), wanted)

    return read


METADATA = _only(
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "finalizers",
    labels=_only(
        labels.TRAINING, labels.ROLE, labels.ORDINAL, labels.ATTEMPT, labels.UNRECORDED, labels.KARPENTER_POOL
    ),
    annotations=_only(
        labels.INCARNATION,
        labels.FAILURES,
        labels.AVOIDED_NODES,
        labels.EXCLUDED_NODES,
        labels.ORDER,
        labels.INJECTION,
        labels.AMBIENT,
        *DO_NOT_EVICT,
    ),
    ownerReferences=list[_only("kind", "name", "uid")],  # type: ignore[misc]
)
SPEC = _only("nodeName", "taints", "unschedulable")
# code, reason and message are fields of a Status.
OBJECT = _only("kind", "status", "code", "reason", "message", metadata=METADATA, spec=SPEC)
one = _reader(OBJECT)
event = _reader(_only("type", object=OBJECT))
page = _reader(_only("metadata", items=list[OBJECT] | None))  # type: ignore[valid-type]
