"""Helpers for operator/test_owned_objects.py and the tests that build on it."""

from tests.operator.api import Object


def foreign(kind: str, name: str, owner: Object | None = None) -> Object:
    metadata: Object = {"name": name, "namespace": "team", "uid": "foreign", "resourceVersion": "1"}
    if owner:
        metadata["ownerReferences"] = [owner]
    return {"kind": kind, "metadata": metadata, "spec": {"mine": True}}
