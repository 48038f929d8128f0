"""Watch the cluster's Nodes for the marks that health checkers put on broken ones, and for those that are lost.

The operator never changes a Node.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

from paceline_operator.inputs import node_marks
from paceline_operator.inputs.node_marks import MarkRules
from paceline_operator.kubernetes_api.api_errors import FORBIDDEN, TEMPORARY_ERRORS, CallFailed
from paceline_operator.kubernetes_api.cluster import NODE, Cluster, Object
from paceline_operator.objects import labels
from paceline_operator.watches.list_watch import ListWatch

RETRY_SECONDS = 60.0
log = logging.getLogger("paceline.operator")


class MarkedNodes:
    """A cache of the marked, unreachable and cordoned nodes. `changed` is called when the first two change."""

    def __init__(self, rules: MarkRules | None = None, changed: Callable[[], None] = lambda: None) -> None:
        # These are replaced and never changed, because decisions may run in threads.
        self.marks: Mapping[str, str] = {}
        self.marked_since: Mapping[str, float] = {}
        self.unreachable = frozenset[str]()
        self.has_karpenter = False
        self.is_cordoned: dict[str, bool] = {}  # It has all nodes.
        self._rules = rules
        self._changed = changed

    async def run(self, cluster: Cluster) -> None:
        """Watch the Nodes until cancelled, first waiting for RBAC to allow that. Without rules, return at once."""
        if self._rules is None:
            return
        if await _is_forbidden(cluster):
            log.warning("the operator may not list Nodes, so it ignores their marks; grant it list and watch")
            while await _is_forbidden(cluster):
                await asyncio.sleep(RETRY_SECONDS)
        await ListWatch(cluster, NODE, None, self.record).run()

    def record(self, event: str | None, node: Object) -> None:
        """Update the cache with a Node from a list or a watch event."""
        name = node["metadata"]["name"]
        exists = event != "DELETED"
        if exists:
            self.is_cordoned[name] = bool(node.get("spec", {}).get("unschedulable"))
        else:
            self.is_cordoned.pop(name, None)
        self.has_karpenter |= labels.KARPENTER_POOL in node["metadata"].get("labels", {})
        if (exists and node_marks.is_unreachable(node)) != (name in self.unreachable):
            self.unreachable ^= {name}
            self._changed()
        text, since = (self._rules.mark_of(node) if self._rules and exists else None) or ("", None)
        if (text, since) != (self.marks.get(name, ""), self.marked_since.get(name)):
            log.info("node %s has %s", name, text or "lost its mark")
            self.marks = {other: each for other, each in {**self.marks, name: text}.items() if each}
            self.marked_since = {other: each for other, each in {**self.marked_since, name: since}.items() if each}
            self._changed()


async def _is_forbidden(cluster: Cluster) -> bool:
    try:
        await cluster.any_node()
    except TEMPORARY_ERRORS as error:  # The watch retries after any other error.
        return isinstance(error, CallFailed) and error.code == FORBIDDEN
    return False
