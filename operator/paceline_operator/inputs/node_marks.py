"""Read the conditions and taints with which a cluster's health checkers mark a node as broken. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

QUOTED_LENGTH = 300


@dataclass(frozen=True)
class MarkRules:
    """The node conditions and taints that indicate broken hardware."""

    conditions: Mapping[str, str] = field(default_factory=dict)  # The bad status of each type.
    taints: frozenset[str] = frozenset()  # Their keys.

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> "MarkRules":
        """Read the chart's value `nodeHealth`."""
        conditions = dict.fromkeys(value.get("badIfTrue") or (), "True")
        conditions |= dict.fromkeys(value.get("badIfFalse") or (), "False")
        return cls(conditions, frozenset(value.get("taints") or ()))

    def mark_of(self, node: Mapping[str, Any]) -> str:
        """Describe the first condition or taint that marks a Node as broken, or return "" if there is none."""
        for condition in node.get("status", {}).get("conditions") or ():
            if self.conditions.get(condition["type"]) == condition["status"]:
                details = ": ".join(filter(None, (condition.get("reason"), condition.get("message"))))
                quoted = " ".join(details.split())[:QUOTED_LENGTH]
                return f"the condition {condition['type']}={condition['status']}" + (f" ({quoted})" if quoted else "")
        keys = (taint["key"] for taint in node.get("spec", {}).get("taints") or ())
        return next((f"the taint {key}" for key in keys if key in self.taints), "")
