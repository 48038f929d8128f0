"""Validates a training once for each generation; an invalid one fails, or is left alone if it has begun."""

import asyncio
from collections.abc import Sequence

from paceline_core.errors import SpecError
from paceline_operator import clock
from paceline_operator.decisions import observe, status
from paceline_operator.decisions.persisted_state import text
from paceline_operator.kubernetes_api.cluster import Cluster, Key, Object
from paceline_operator.objects import pods
from paceline_operator.objects.pods import Subject
from paceline_operator.status_writer import StatusWriter

LEFT_ALONE = (
    "it had begun, so its pods run on, and none is replaced or removed: change this back, or install the operator's "
    "earlier version, or delete the training"
)


class Validator:
    """What writes a status raises Conflict."""

    def __init__(self, cluster: Cluster, writer: StatusWriter) -> None:
        self._cluster, self._writer = cluster, writer
        self._subjects: dict[Key, tuple[tuple[str, int, int], Subject]] = {}  # and of what each was made

    async def subject(self, training: Object) -> Subject | None:
        """The training as a model; None, with a condition that says why, when it cannot be run as it is written."""
        metadata, key = training["metadata"], Key.of(training)
        made_of = (metadata["uid"], metadata["generation"], training.get("status", {}).get("scalings", 0))
        known = self._subjects.get(key)
        if known is not None and known[0] == made_of:
            return known[1]
        subject, wrong = await asyncio.to_thread(_checked, training)  # it may be a megabyte
        if subject is not None and not wrong:
            self._subjects[key] = made_of, subject
            return subject
        if _goes_on(training):
            await self._leave_alone(training, wrong)
        else:
            await self.fail(training, "InvalidSpec", wrong)
        return None

    async def remove_when_due(self, training: Object) -> float | None:
        """One that cannot be run as it is written goes after its time too; gives the seconds until then."""
        metadata, ttl = training["metadata"], (training["spec"].get("runPolicy") or {}).get("ttlSecondsAfterFinished")
        completion = observe.seconds(training.get("status", {}).get("completionTime"))
        if ttl is None or _goes_on(training):
            return None
        now = clock.now()
        left = float((completion or now) + ttl - now)
        if left <= 0:
            await self._cluster.delete_training(Key.of(training), metadata["uid"])
        return max(left, 0.0) or None

    async def fail(self, training: Object, reason: str, problems: Sequence[str]) -> None:
        """End it, unless it has ended for another reason."""
        now, before = clock.now(), training.get("status", {})
        after = status.refused(training["metadata"]["generation"], now, before, reason, problems)
        if before.get("phase") not in ("Succeeded", "Failed") or before.get("reason") == reason:
            after.setdefault("completionTime", text(now))
            await self._writer.write(training, after, now)

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self._subjects.pop(key, None)

    async def _leave_alone(self, training: Object, problems: Sequence[str]) -> None:
        """Tell of one that was begun, perhaps by an operator that asked for less, and that this one cannot run."""
        now, before, generation = clock.now(), training["status"], training["metadata"]["generation"]
        phase, wrong = before.get("phase", "Pending"), [*problems, LEFT_ALONE]
        await self._writer.write(training, status.refused(generation, now, before, "InvalidSpec", wrong, phase), now)


def _checked(training: Object) -> tuple[Subject | None, list[str]]:
    """The training as a model, if it can be read, and what is wrong with it."""
    try:
        subject = Subject.of(training)
        return subject, pods.problems(subject)
    except SpecError as error:
        return None, list(error.problems)
    except (KeyError, TypeError, AttributeError, ValueError, RecursionError) as error:
        return None, [f"a pod template cannot be read: {type(error).__name__}: {error}"]


def _goes_on(training: Object) -> bool:
    """Whether it has begun, and not ended."""
    status = training.get("status", {})
    return "startTime" in status and "completionTime" not in status
