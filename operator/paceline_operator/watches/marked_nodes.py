"""Watch the cluster's Nodes for the marks that health checkers put on broken ones.

The operator never changes a Node.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

from paceline_operator.inputs.node_marks import MarkRules
from paceline_operator.kubernetes_api.api_errors import FORBIDDEN, TEMPORARY_ERRORS, CallFailed
from paceline_operator.kubernetes_api.cluster import NODE, Cluster, Object
from paceline_operator.watches.list_watch import ListWatch

RETRY_SECONDS = 60.0
log = logging.getLogger("paceline.operator")


class MarkedNodes:
    """A cache of the mark of each broken node. `changed` is called when a mark is added, changed or removed."""

    def __init__(self, rules: MarkRules | None = None, changed: Callable[[], None] = lambda: None) -> None:
        self.marks: Mapping[str, str] = {}  # It is replaced and never changed, because decisions may run in threads.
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
        mark = self._rules.mark_of(node) if self._rules and event != "DELETED" else ""
        if mark != self.marks.get(name, ""):
            log.info("node %s has %s", name, mark or "lost its mark")
            others = {other: text for other, text in self.marks.items() if other != name}
            self.marks = others | {name: mark} if mark else others
            self._changed()


async def _is_forbidden(cluster: Cluster) -> bool:
    try:
        await cluster.any_node()
    except TEMPORARY_ERRORS as error:  # The watch retries after any other error.
        return isinstance(error, CallFailed) and error.code == FORBIDDEN
    return False
