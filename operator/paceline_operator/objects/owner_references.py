"""Determine an object's owner from its ownerReferences. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from paceline_operator.objects import labels

Object = Mapping[str, Any]


def earlier(items: Iterable[Object], owner: str) -> list[Object]:
    """Return the items that belong to an earlier training with the same name.

    The garbage collector may have removed the reference to that training, if its Workload also owns the item.
    """
    kinds = (labels.KIND, labels.WORKLOAD_KIND)
    return [i for i in items if not is_owned(i, owner) and any(r["kind"] in kinds for r in _owners(i))]


def is_owned(item: Object, owner: str) -> bool:
    """Return True if an object belongs to the training with UID `owner`."""
    return any(r["uid"] == owner for r in _owners(item))


def _owners(item: Object) -> Sequence[Object]:
    owners: Sequence[Object] = item["metadata"].get("ownerReferences", ())
    return owners
