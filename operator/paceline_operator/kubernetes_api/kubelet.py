"""Warnings of the kubelets about pods whose containers they cannot make: a volume that cannot be mounted, say."""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence

from paceline_operator.decisions.observe import Object, Pod, Trouble, seconds
from paceline_operator.kubernetes_api.api_errors import TEMPORARY_ERRORS
from paceline_operator.kubernetes_api.cluster import Cluster, Key

log = logging.getLogger("paceline.operator")
CREATING_SECONDS = 10.0  # that containers may take to be made before the kubelet's warnings are read
ASKED_ABOUT = 3  # late pods at each look, in turns: an image may take long on one node, and a volume fail on another


class KubeletWarnings:
    """Asks the API server about a few pods at a time, and remembers what was said about the others."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._said: dict[Key, dict[str, Trouble | None]] = {}  # by uid, the longest ago asked about first

    async def warnings(self, key: Key, pods: Sequence[Pod], now: float) -> Mapping[str, Trouble]:
        """The newest warning by uid of those pods that are late and have one."""
        made = {p.uid: p for p in pods if p.creating and p.trouble is None}
        late = {uid: p for uid, p in made.items() if now - (p.scheduled or p.created) > CREATING_SECONDS}
        said = {uid: trouble for uid, trouble in self._said.get(key, {}).items() if uid in late}
        next_ones = [late[uid] for uid in (*(u for u in late if u not in said), *said)][:ASKED_ABOUT]
        try:
            answers = await asyncio.gather(*(self._cluster.events(key.namespace, p.uid) for p in next_ones))
        except TEMPORARY_ERRORS as error:  # they are words for people, and nothing waits for them
            log.warning("%s: events about its pods cannot be read: %s", key, error)
            next_ones, answers = [], []
        for pod, events in zip(next_ones, answers, strict=True):
            said.pop(pod.uid, None)
            said[pod.uid] = newest_warning(pod, events)
        self._said[key] = said
        return {uid: trouble for uid, trouble in said.items() if trouble is not None}

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self._said.pop(key, None)


def newest_warning(pod: Pod, events: Iterable[Object]) -> Trouble | None:
    """The newest warning about a pod whose containers are not made: a volume that cannot be mounted, say.

    What was said before it was scheduled, or before its images were pulled, is over.
    """
    about = [(_said(e), e) for e in events if e["involvedObject"].get("uid") == pod.uid]
    since = max([pod.scheduled or 0.0, *(time for time, e in about if e.get("reason") == "Pulling")])
    warnings = [(t, e) for t, e in about if e.get("type") == "Warning" and t >= since]
    warnings = [(t, e) for t, e in warnings if e.get("reason") != "FailedScheduling"]
    if not warnings:
        return None
    _, newest = max(warnings, key=lambda each: each[0])
    return Trouble(newest.get("reason", "Warning"), newest.get("message", ""))


def _said(event: Object) -> float:
    """When an event was last said; the scheduler's have no `lastTimestamp`."""
    again = (event.get("series") or {}).get("lastObservedTime")
    return seconds(again or event.get("lastTimestamp") or event.get("eventTime")) or 0.0
