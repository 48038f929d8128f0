"""The operator repairs manual edits and deletions of a running training's objects, or reports why it cannot."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

import pytest

from paceline_operator.objects import labels
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.kubelet import path
from tests.control_plane.life import POLICIES, SECRETS, SERVICES, Life, until
from tests.control_plane.operated import Operated, beside, nodes

pytestmark = pytest.mark.slow

Edit = Callable[[Life], Awaitable[None]]
RETRIES = 3  # in all, that the operator may need after errors
LOOK, LOOKS = "GET distributedtrainings", 3  # at all trainings, after which it has noticed whatever it does


def deleted(folder: str) -> Edit:
    """Return an edit that deletes all objects of a kind."""

    async def edit(training: Life) -> None:
        for item in await training.owned(folder):
            await training.admin.delete(f"{folder.format(training.namespace)}/{item['metadata']['name']}")

    return edit


def changed(folder: str, **spec: object) -> Edit:
    """Return an edit that changes the spec of the object named after the training."""

    async def edit(training: Life) -> None:
        await training.admin.change(f"{folder.format(training.namespace)}/{training.name}", {"spec": spec})

    return edit


def marked(replica: str, **metadata: object) -> Edit:
    """Return an edit of a pod's labels, annotations or owners. None removes one."""

    async def edit(training: Life) -> None:
        await training.admin.change(path(training.pod(replica)), {"metadata": metadata})

    return edit


def status_edit(**status: object) -> Edit:
    """Return an edit of the training's status."""

    async def edit(training: Life) -> None:
        await training.admin.change(f"{training.path}/status", {"status": status})

    return edit


async def without_secret(training: Life) -> None:
    """Delete the Secret, then fail a worker so that a new pod needs it."""
    await deleted(SECRETS)(training)
    await training.lose_a_worker()


async def without_owner(training: Life) -> None:
    """Remove a pod's owner, wait for NameTaken, then delete the pod as a user would."""
    await marked("worker-1", ownerReferences=None)(training)
    await training.until(lambda status: status["reason"] == "NameTaken", "the reason NameTaken")
    await training.admin.delete(path(training.pod("worker-1")))


EDITS: Mapping[str, Edit] = {
    "service-deleted": deleted(SERVICES),
    "service-changed": changed(SERVICES, selector={"app": "mine"}),
    "policy-deleted": deleted(POLICIES),
    "policy-changed": changed(POLICIES, ingress=[]),
    "secret-deleted": without_secret,
    "training-unlabelled": marked("worker-1", labels={labels.TRAINING: None}),
    "role-unlabelled": marked("worker-1", labels={labels.ROLE: None}),
    "role-relabelled": marked("worker-1", labels={labels.ROLE: "something"}),
    "ordinal-unlabelled": marked("worker-1", labels={labels.ORDINAL: None}),
    "ordinal-relabelled": marked("worker-1", labels={labels.ORDINAL: "0"}),
    "attempt-unlabelled": marked("worker-1", labels={labels.ATTEMPT: None}),
    "attempt-relabelled": marked("worker-1", labels={labels.ATTEMPT: "7"}),
    "incarnation-edited": marked("worker-1", annotations={labels.INCARNATION: "x"}),
    "owner-removed": without_owner,
    "server-unlabelled": marked("ps-0", labels={labels.TRAINING: None}),
    "status-attempt": status_edit(attempt=7),
    "status-phase": status_edit(phase="Failed"),
    "status-forgotten": status_edit(
        attempt=None, phase=None, startTime=None, attemptTime=None, formed=None, joined=None
    ),
    "status-suspended": status_edit(phase="Suspended"),
    "training-relabelled": marked("worker-1", labels={labels.TRAINING: "another"}),
    "status-finished": status_edit(completionTime="2026-01-01T00:00:00Z"),
}


async def live(operated: Operated, name: str, edit: Edit) -> None:
    """Start a training, edit it, wait for the repair and let it succeed."""
    training = Life(operated, "Asynchronous", name=name)
    await training.start()
    before = await training.objects()
    await edit(training)
    looked = operated.proxy.asked[LOOK]

    async def is_mended() -> bool:
        return operated.proxy.asked[LOOK] >= looked + LOOKS and await training.is_whole(before)

    await until(is_mended, f"{name} to be as it was")
    await training.succeed()


def edit_all(plane: ControlPlane, folder: Path, edits: Mapping[str, Edit]) -> None:
    """Apply each edit to its own training, all under one operator."""

    async def main() -> None:
        async with nodes(plane, folder) as cluster, cluster.operated("edited") as operated:
            await beside({name: partial(live, operated, name, edit) for name, edit in edits.items()}, len(edits))
            assert operated.operator.log.count(": retrying in ") <= RETRIES

    asyncio.run(main())


def test_service_and_policy_are_restored_without_a_resync(plane: ControlPlane, tmp_path: Path) -> None:
    """Until then, new pods could not find a server and any pod could reach the training."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as cluster, cluster.operated("watched", RESYNC_SECONDS="600") as operated:
            training = Life(operated, "Asynchronous")
            await training.start()
            before = await training.objects()
            for name in ("service-deleted", "service-changed", "policy-deleted", "policy-changed"):
                await EDITS[name](training)
                await until(
                    partial(training.is_whole, before), f"{name} to be as it was", 50
                )  # Before a watch is renewed.
            await training.delete()

    asyncio.run(main())


def test_manual_edits_are_repaired(plane: ControlPlane, tmp_path: Path) -> None:
    edit_all(plane, tmp_path, EDITS)
