"""A Command job suffers a crash, a hang and a power loss. Once it is deleted, its storage alone tells the story."""

import gzip
import json
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright

from tests.cluster.conftest import OWN_ONLY, container_of, inside, kubectl, wait_for
from tests.cluster.test_submit import a_user
from tests.observability.browser import BROWSER
from tests.support.cluster_nodes import SAFE, SPARE, VICTIM, Layout, control, inject, open_nodes, start_trainings

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(1800), OWN_ONLY]
STALL_SECONDS = 15
PICTURES = os.environ.get("PACELINE_PICTURES")  # A folder for the manual's picture.
ADDRESSES = {"mine": "s3://team/runs/mine", "volume": "pvc://records/runs/volume"}
STEP = re.compile(r"^(?:worker-1 \| )?step (\d+) of rank 1 in process (\w+)$", re.MULTILINE)


def with_bucket(manifest):
    container_of(manifest)["envFrom"] = [{"secretRef": {"name": "s3-credentials"}}]
    manifest["spec"]["record"] = {"to": "s3://team/runs"}
    manifest["spec"]["runPolicy"] = {"stallTimeoutSeconds": STALL_SECONDS}


def with_volume(manifest):
    claim = {"name": "records", "persistentVolumeClaim": {"claimName": "records"}}
    manifest["spec"]["workers"]["template"]["spec"]["volumes"].append(claim)
    container_of(manifest)["volumeMounts"].append({"name": "records", "mountPath": "/records"})
    manifest["spec"]["record"] = {"to": "/records/runs"}
    manifest["spec"]["runPolicy"] = {"stallTimeoutSeconds": STALL_SECONDS}


@pytest.fixture
def nodes(trainings, tmp_path):
    """Two more nodes, and the claim `records`, which all nodes can mount."""
    folder = tmp_path / "records"
    folder.mkdir()
    folder.chmod(0o777)
    shared = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
    volume = shared | {"capacity": {"storage": "1Gi"}, "hostPath": {"path": str(folder)}}
    claim = shared | {"resources": {"requests": {"storage": "1Gi"}}, "volumeName": trainings.namespace}
    for kind, name, spec in (
        ("PersistentVolume", trainings.namespace, volume),
        ("PersistentVolumeClaim", "records", claim),
    ):
        trainings.apply({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
    for node in (VICTIM, SPARE):
        control("node", "add", node, Layout.image)
    yield
    trainings.kubectl("delete", "dt", "--all", "--wait=false")
    kubectl("delete", "pv", trainings.namespace, "--wait=false")
    for node in (VICTIM, SPARE):
        control("node", "remove", node)


def steps_of_rank_1(text):
    return [(int(number), process) for number, process in STEP.findall(text)]


def has_stored_steps(user, volume, attempt):
    """Return True if both records have a step of worker-1 in this attempt."""
    pieces = volume.glob(f"runs/volume/record/*/{attempt}/worker-1/*/*-*-*.gz")
    if not any(b"of rank 1" in gzip.decompress(piece.read_bytes()) for piece in pieces):
        return False
    return "of rank 1" in user.paceline(f"logs {ADDRESSES['mine']} worker-1 --attempt {attempt}", code=None)


def check_only_the_last_30_seconds_are_missing(log, placed, fault):
    made = [step for step in placed.steps() if step.rank == 1]
    shown = steps_of_rank_1(log)
    assert shown == [(step.number, step.process) for step in made if (step.number, step.process) in shown]
    missing = [step for step in made if (step.number, step.process) not in shown]
    assert [step for step in missing if not fault - 30 < step.time <= fault] == []


def check_page(page_file, name):
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=BROWSER).new_page(viewport={"width": 1200, "height": 900})
        page.context.set_offline(True)
        page.goto(page_file.as_uri())
        assert page.locator("section h2").first.inner_text() == "Workers"
        story = page.locator("section", has=page.get_by_role("heading", name="What happened"))
        assert story.locator("figcaption").all_inner_texts()[-1] == "Gradient latency"
        assert story.locator("figure").count() == 3
        if PICTURES and name == "mine":
            box = story.bounding_box()
            clip = {"x": 0, "y": box["y"] - 12, "width": 1200, "height": box["height"] + 24}
            page.screenshot(path=Path(PICTURES, "report-story.png"), full_page=True, clip=clip)
        for number, link, text in (
            (1, "log", "a damaged sample"),
            (2, "stacks", "in suffer_faults"),
            (3, "log", "step"),
        ):
            page.locator(f"#incident-{number}").get_by_role("link", name=link).click()
            assert text in page.locator(":target + pre").inner_text()


@pytest.mark.usefixtures("nodes")
def test_storage_tells_of_a_crash_a_hang_and_a_power_loss(trainings, store, tmp_path):
    user = a_user(trainings, tmp_path, "alice", "--clusterrole=edit")
    user.variables = store
    layout = partial(Layout, "command", workers=(SAFE, VICTIM))
    placed = start_trainings(
        trainings, tmp_path, layout(name="mine", edit=with_bucket), layout(name="volume", edit=with_volume)
    )
    follow = inside("env", f"KUBECONFIG={user.kubeconfig}", sys.executable, "-m", "paceline.cli", "logs", "mine")
    followed = tmp_path / "followed"
    with followed.open("w") as output, subprocess.Popen([*follow, "worker-1", "-f"], stdout=output) as following:
        try:
            for attempt, fault in enumerate(("crash", "hang"), 1):
                for each in placed:
                    each.cause(fault)
                for each in placed:
                    each.wait_for(partial(each.has_trained_in, attempt), f"steps after the {fault}")
            # A node that loses power takes its newest lines with it, which on a slow machine can be all of an attempt's.
            wait_for(lambda: has_stored_steps(user, tmp_path / "records", attempt=2), "the last attempt's first logs")
            open_nodes(SPARE)
            fault = inject("node", "power-off", VICTIM)
            for each in placed:
                each.wait_for(partial(each.has_trained_in, 3), "steps after the power loss")
                conditions = {condition["type"]: condition["reason"] for condition in each.status()["conditions"]}
                assert conditions["RecordStored"] == "UpToDate"
            assert "Running after" in user.paceline("describe mine")
            assert "a damaged sample" in user.paceline("logs mine worker-1 --attempt 0 --tail 100")
            for each in placed:
                each.hurry()
            assert [trainings.wait(each.name)["phase"] for each in placed] == ["Succeeded"] * 2
            assert following.wait(120) == 0
        finally:
            following.kill()
    check_only_the_last_30_seconds_are_missing(followed.read_text(), placed[0], fault)

    trainings.kubectl("delete", "dt", "--all")
    wait_for(lambda: not any(each.pods() for each in placed), "the end of all pods")
    user.is_refused("logs mine", "also shows deleted ones, which are read from their folder")
    assert "user as --run-as-user" in user.paceline(f"logs {ADDRESSES['volume']} --run-as-user 1234", code=2)
    for each in placed:
        address = ADDRESSES[each.name]
        print(user.paceline(f"describe {address}"))
        text = user.paceline(f"describe {address} -o json")
        story = json.JSONDecoder().raw_decode(text)[0]
        crash, hang, loss = story["incidents"]
        assert story["result"] == "Succeeded"
        assert [(i["replica"], i["node"], i["action"]) for i in story["incidents"]] == [
            ("worker-1", VICTIM, "restart")
        ] * 3
        assert re.search(r"ValueError \(at train.py:\d+, after step .*: a damaged sample", crash["message"])
        assert (hang["reason"], loss["reason"], loss["new_node"]) == ("WorkerHung", "NodeLost", SPARE)
        assert [i["repeated_steps"] for i in story["incidents"]] == each.repeated_steps()
        assert [i["lost_seconds"] for i in story["incidents"]] == pytest.approx(each.lost_seconds(), abs=3)
        check_only_the_last_30_seconds_are_missing(user.paceline(f"logs {address} worker-1"), each, fault)
        check_page(user.folder / user.paceline(f"report {address}").partition(":")[0], each.name)
