"""The bounded list of nodes on which a training has had trouble, as its status stores it. Pure."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from paceline_operator.inputs.pod_view import seconds
from paceline_operator.inputs.timestamps import text

AVOIDED_STRIKES = 2  # A node is avoided once this many pods have had trouble on it.
KEPT_SUSPECTS = 8  # Nodes with fewer strikes that are remembered.
# Kubernetes keeps new pods away from a lost node only once it has noticed the loss, by default after 50 s.
EXCLUDED_SECONDS = 60.0
NODE_NAME = re.compile(r"(?=.{1,253}$)[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")


@dataclass(frozen=True)
class Sighting:
    """An error that was seen once on a node. The node is blamed only if the same error occurs there again."""

    symptom: str
    replica: str
    step: int = 0  # 0 if it is not known.


@dataclass(frozen=True)
class NodeRecord:
    """The record of one node on which the training has had trouble. Each pod that had trouble there adds a strike."""

    name: str
    strikes: int
    uid: str  # The `run_id` of the latest strike, so that a pod that hangs and then fails counts once.
    message: str  # What happened to that pod.
    excluded_until: float = 0.0  # New pods may not use it before this time.
    is_broken: bool = False  # New workers may not use it.
    sighting: Sighting | None = None

    @property
    def is_avoided(self) -> bool:
        """Return True if new pods avoid this node."""
        return self.strikes >= AVOIDED_STRIKES

    def to_json(self) -> dict[str, Any]:
        """Serialize the record for the status."""
        fields = {"name": self.name, "strikes": self.strikes, "uid": self.uid, "message": self.message}
        optional = {
            "excludedUntil": self.excluded_until and text(self.excluded_until),
            "broken": self.is_broken,
            "sighting": self.sighting and asdict(self.sighting),
        }
        return {**fields, "avoided": self.is_avoided} | {name: value for name, value in optional.items() if value}


def from_status(entries: Iterable[Mapping[str, Any]]) -> tuple[NodeRecord, ...]:
    """Parse the records. Users can edit a status, and an invalid name would make the API server reject every pod."""
    valid = (entry for entry in entries if NODE_NAME.fullmatch(entry["name"]))
    return tuple(
        NodeRecord(
            each["name"],
            each["strikes"],
            each["uid"],
            each["message"],
            seconds(each.get("excludedUntil")) or 0,
            each.get("broken", False),
            Sighting(**each["sighting"]) if "sighting" in each else None,
        )
        for each in valid
    )


def with_strike(records: Sequence[NodeRecord], strike: NodeRecord, limit: int) -> tuple[NodeRecord, ...]:
    """Return the records, oldest first, with a strike (one more incident) added to a node.

    Only the newest `limit` nodes stay avoided.
    """
    before = next((record for record in records if record.name == strike.name), None)
    if before is not None:
        if before.is_avoided or (before.uid == strike.uid and not strike.is_avoided):
            return tuple(records)
        strikes = min(before.strikes + strike.strikes, AVOIDED_STRIKES)
        strike = replace(strike, strikes=strikes, excluded_until=before.excluded_until, sighting=before.sighting)
    return bounded([*(record for record in records if record is not before), strike], limit)


def with_exclusion(records: Sequence[NodeRecord], exclusion: NodeRecord, limit: int) -> tuple[NodeRecord, ...]:
    """Return the records with a node excluded until `exclusion.excluded_until`.

    The node's count of incidents (strikes) does not change.
    """
    before = next((record for record in records if record.name == exclusion.name), exclusion)
    return with_record(records, replace(before, excluded_until=exclusion.excluded_until), limit)


def with_sighting(records: Sequence[NodeRecord], seen: NodeRecord, limit: int) -> tuple[NodeRecord, ...]:
    """Return the records with `seen.sighting`, an error that was seen once, stored for the node `seen.name`.

    The node's count of incidents (strikes) does not change.
    """
    before = next((record for record in records if record.name == seen.name), seen)
    return with_record(records, replace(before, sighting=seen.sighting), limit)


def with_record(records: Sequence[NodeRecord], newest: NodeRecord, limit: int) -> tuple[NodeRecord, ...]:
    """Return the records with `newest` added, replacing any earlier record of the same node."""
    if not NODE_NAME.fullmatch(newest.name):
        return tuple(records)
    return bounded([*(record for record in records if record.name != newest.name), newest], limit)


def bounded(records: Sequence[NodeRecord], limit: int) -> tuple[NodeRecord, ...]:
    """Trim the records to the newest `limit` avoided nodes and the newest KEPT_SUSPECTS others.

    Return no records if `limit` is 0.
    """
    if not limit:
        return ()
    suspects = [record for record in records if not record.is_avoided]
    return (*[record for record in records if record.is_avoided][-limit:], *suspects[-KEPT_SUSPECTS:])
