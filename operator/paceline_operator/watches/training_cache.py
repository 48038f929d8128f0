"""The cache of trainings and pods: the newest version of each that a watch, a list or the answer to a write showed.

What comes late changes nothing, whoever tells it: the resource versions of one kind can be compared, and a deletion has
one too (Kubernetes' API concepts, *Resource versions*).
"""

import asyncio
import time
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from paceline_operator.clock import now as unix_time
from paceline_operator.kubernetes_api.cluster import Key, Listed
from paceline_operator.objects import labels, owner_references
from paceline_operator.watches.cached_pod import cached_pod

Object = dict[str, Any]
GONE_SECONDS = 120.0  # for which an object that is gone is remembered: longer than an answer can be on its way


@dataclass
class _Known:
    """What is known under the name of one training."""

    training: Object | None = None
    pods: dict[str, Object] = field(default_factory=dict)  # by uid
    complete: bool | None = None  # it was read plainly, or has to be; None: only watches have told of it
    pod_edits: int = 0

    def uids(self) -> Iterable[str]:
        """Of the training and its pods."""
        return [*self.pods, *([] if self.training is None else [_uid(self.training)])]


class TrainingCache:
    """Everything is told to it; what it does not know may be there nevertheless, as long as it is not complete."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, wall_clock: Callable[[], float] = unix_time
    ) -> None:
        self._clock, self._wall_clock = clock, wall_clock
        self._known: dict[Key, _Known] = {}
        self._versions: dict[str, int] = {}  # by uid, also of what is gone: the version at which it went
        self._gone: dict[str, float] = {}  # uids, and when that was told; the longest ago first
        self.pods_listed = asyncio.Event()  # the watch of pods has told of all that were there when it began

    def is_complete(self, key: Key) -> bool:
        """Whether a training of this name and its pods are known, and nothing was missed since."""
        complete = key in self._known and self._known[key].complete
        return self.pods_listed.is_set() if complete is None else complete

    def training(self, key: Key) -> Object | None:
        """The training of this name."""
        return self._known[key].training if key in self._known else None

    def pods(self, key: Key) -> list[Object]:
        """The pods with this training's label, as `observe.pods` reads them: without their large specifications."""
        return list(self._known[key].pods.values()) if key in self._known else []

    def pod_edits(self, key: Key) -> int:
        """How often somebody has changed the training, role, ordinal, attempt or incarnation of one of its pods."""
        return self._known[key].pod_edits if key in self._known else 0

    def tell_pod_edit(self, key: Key, pod: Object) -> None:
        """That has happened to this pod; it counts if that is the training's own."""
        training = self.training(key)
        if training is not None and owner_references.is_owned(pod, _uid(training)):
            self._known[key].pod_edits += 1

    def tell_training(self, key: Key, training: Object, gone: bool = False) -> None:
        """A training is, or was when it went, like this. Of two with one name the newer counts: the other has gone."""
        if self._is_late(training, gone):
            return
        known = self._known.setdefault(key, _Known())
        if known.training is None or _version(known.training) <= _version(training):
            known.training = None if gone else {**training, "metadata": _without_fields(training["metadata"])}
        self._drop_empty(key)

    def tell_pod(self, key: Key, pod: Object, gone: bool = False) -> None:
        """A pod with this training's label is, or was when it went, like this."""
        before = self._known[key].pods.get(_uid(pod)) if key in self._known else None
        short = before
        if not gone and (before is None or _version(before) != _version(pod)):  # first: what is odd is not known
            short = cached_pod(pod, before, self._wall_clock())
        if self._is_late(pod, gone):
            return
        pods = self._known.setdefault(key, _Known()).pods
        if gone or short is None:
            pods.pop(_uid(pod), None)
        else:
            pods[_uid(pod)] = short
            if before is not None and _place(before) != _place(short):
                self.tell_pod_edit(key, before)
        self._drop_empty(key)

    def tell_all(
        self, key: Key, before: Object | None, training: Object | None, pods: Container[str], version: int
    ) -> None:
        """All was read; `before`: the training that was known when that began, which is gone if there is none now.

        `pods`: the uids of those that were read, and told one by one. `version` is that of their list: what it lacks,
        and is not newer, is gone.
        """
        known = self._known.setdefault(key, _Known())
        known.complete = True
        if training is not None:
            self.tell_training(key, training)
        elif before is not None and known.training is before:
            self.tell_training(key, before, gone=True)
        for uid, pod in list(known.pods.items()):
            if uid not in pods and self._versions.get(uid, 0) <= version:
                self.tell_pod(key, _at(pod, version), gone=True)
        self._drop_empty(key)

    def missed(self, listed: Mapping[str, Listed], trainings: int, pods: int) -> set[Key]:
        """The trainings of which lists of all there is, by uid, show what was not told; with the lists' versions."""
        newer = {it.key for uid, it in listed.items() if self._versions.get(uid, -1) < it.version}
        gone = {
            key for key, known in self._known.items() for uid in known.uids()
            if uid not in listed and self._versions.get(uid, 0) <= (pods if uid in known.pods else trainings)
        }  # fmt: skip
        return newer | gone

    def known(self) -> set[Key]:
        """The trainings that are there, or of which pods are."""
        return set(self._known)

    def unfinished(self) -> list[Key]:
        """The trainings that have not come to their end."""
        each = ((key, known.training) for key, known in self._known.items())
        return [key for key, it in each if it is not None and "completionTime" not in it.get("status", {})]

    def read_again(self, key: Key) -> None:
        """Something of this training was missed, or must not be."""
        if key in self._known:
            self._known[key].complete = False

    def _is_late(self, item: Object, gone: bool) -> bool:
        """Whether something newer is known of this object; if not, this is noted.

        One that has gone may come back: to a watch it has gone when it lost its label.
        """
        uid, version, now = _uid(item), _version(item), self._clock()
        if version < self._versions.get(uid, 0) or (uid in self._gone and version == self._versions[uid]):
            return True
        self._versions[uid] = version
        self._gone.pop(uid, None)
        if gone:
            self._gone[uid] = now
        while self._gone and now - self._gone[oldest := next(iter(self._gone))] > GONE_SECONDS:
            del self._gone[oldest], self._versions[oldest]
        return False

    def _drop_empty(self, key: Key) -> None:
        known = self._known.get(key)
        if known is not None and known.training is None and not known.pods:
            del self._known[key]


def _without_fields(metadata: Object) -> Object:
    """Without who has set which field: half of all that there is of a training, and nobody asks here."""
    return {name: value for name, value in metadata.items() if name != "managedFields"}


def _place(pod: Object) -> list[object]:
    given, names = pod["metadata"].get("labels", {}), (labels.TRAINING, labels.ROLE, labels.ORDINAL, labels.ATTEMPT)
    return [*map(given.get, names), pod["pod"] and pod["pod"].incarnation]


def _at(item: Object, version: int) -> Object:
    """An object as of a version at which it is there no more."""
    return {**item, "metadata": {**item["metadata"], "resourceVersion": str(max(version, _version(item)))}}


def _version(item: Object) -> int:
    return int(item["metadata"]["resourceVersion"])


def _uid(item: Object) -> str:
    return str(item["metadata"]["uid"])
