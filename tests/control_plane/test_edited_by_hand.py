"""Somebody takes away or edits what belongs to trainings that run: they are as they were soon, or say why not."""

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
    """All objects of a kind."""

    async def edit(it: Life) -> None:
        for item in await it.owned(folder):
            await it.admin.delete(f"{folder.format(it.namespace)}/{item['metadata']['name']}")

    return edit


def changed(folder: str, **spec: object) -> Edit:
    """The specification of the object of a kind that is called as the training."""

    async def edit(it: Life) -> None:
        await it.admin.change(f"{folder.format(it.namespace)}/{it.name}", {"spec": spec})

    return edit


def marked(replica: str, **metadata: object) -> Edit:
    """A pod has other labels, annotations or owners; None takes one away."""

    async def edit(it: Life) -> None:
        await it.admin.change(path(it.pod(replica)), {"metadata": metadata})

    return edit


def told(**status: object) -> Edit:
    """The training's status says something else."""

    async def edit(it: Life) -> None:
        await it.admin.change(f"{it.path}/status", {"status": status})

    return edit


async def without_secret(it: Life) -> None:
    """It is needed again when a pod is made."""
    await deleted(SECRETS)(it)
    await it.lose_a_worker()


async def without_owner(it: Life) -> None:
    """A pod that is nobody's is not taken from others: the user is told, and deletes it."""
    await marked("worker-1", ownerReferences=None)(it)
    await it.until(lambda status: status["reason"] == "NameTaken", "the user to be told")
    await it.admin.delete(path(it.pod("worker-1")))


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
    "status-attempt": told(attempt=7),
    "status-phase": told(phase="Failed"),
    "status-forgotten": told(attempt=None, phase=None, startTime=None, attemptTime=None, formed=None, joined=None),
    "status-suspended": told(phase="Suspended"),
    "training-relabelled": marked("worker-1", labels={labels.TRAINING: "another"}),
    "status-finished": told(completionTime="2026-01-01T00:00:00Z"),
}


async def live(it: Operated, name: str, edit: Edit) -> None:
    """A training that is edited, is as it was, and comes to its end."""
    training = Life(it, "Asynchronous", name=name)
    await training.start()
    before = await training.objects()
    await edit(training)
    looked = it.proxy.asked[LOOK]

    async def is_mended() -> bool:
        return it.proxy.asked[LOOK] >= looked + LOOKS and await training.is_whole(before)

    await until(is_mended, f"{name} to be as it was")
    await training.succeed()


def edit_all(plane: ControlPlane, folder: Path, edits: Mapping[str, Edit]) -> None:
    """One operator looks after all of them."""

    async def main() -> None:
        async with nodes(plane, folder) as it, it.operated("edited") as operated:
            await beside({name: partial(live, operated, name, edit) for name, edit in edits.items()}, len(edits))
            assert operated.operator.log.count(": retrying in ") <= RETRIES

    asyncio.run(main())


def test_a_service_and_a_policy_are_put_back_without_a_resync(plane: ControlPlane, tmp_path: Path) -> None:
    """Meanwhile no new pod would find a server, and anybody could reach a ring."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as it, it.operated("watched", RESYNC_SECONDS="600") as operated:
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


def test_what_is_edited_by_hand_is_as_it_was_soon(plane: ControlPlane, tmp_path: Path) -> None:
    edit_all(plane, tmp_path, EDITS)
