"""The commands of the first tutorial's second part, with a real drain of the node."""

import re
import shlex
import shutil

import pytest

from tests.cluster.conftest import OWN_ONLY, ROOT, checkpoint_volume, wait_for
from tests.cluster.test_submit import a_user
from tests.cluster.venv_packages import MOUNT_POINT

pytestmark = [pytest.mark.exclusive, pytest.mark.sweep, pytest.mark.timeout(900), OWN_ONLY]
PAGE = (ROOT / "docs/tutorial.md").read_text().partition("## 2. ")[2].replace("pvc://team", "pvc://checkpoints")


def test_tutorial_job_loses_no_step_to_a_drain(trainings, tmp_path):
    user = a_user(trainings, tmp_path, "alice", "--clusterrole=edit")
    shutil.copytree(ROOT / "manifests/examples/trainer", user.folder, dirs_exist_ok=True)
    submit, top, describe, follow, download, delete, listing = re.findall(r"^paceline (.*)", PAGE, re.MULTILINE)
    drain, uncordon = (
        shlex.split(line.replace("NODE", "node0")) for line in re.findall(r"^\$ kubectl (.*)", PAGE, re.MULTILINE)
    )

    def starts():
        return len(trainings.status("train").get("goodput", {}).get("starts", ()))

    with checkpoint_volume(trainings):
        # The test's image has only Paceline's own dependencies, and finds Transformers in this mount.
        user.paceline(submit.replace(" -- ", f" --env PYTHONPATH={MOUNT_POINT} -- ").replace("5000", "600"))
        wait_for(starts, "the first steps")
        figures = re.compile(r"latency.*worker-0.* ms.*worker-1", re.DOTALL)
        wait_for(lambda: figures.search(user.paceline(top)), "the workers' gradient latency")
        try:
            trainings.kubectl(*drain)
        finally:
            trainings.kubectl(*uncordon)
        wait_for(lambda: starts() == 2, "the steps after the drain")
        story = user.paceline(describe)
        print(story)
        assert re.search(
            r"saved at step (\d+), and lost no step. Attempt 1 resumed at step \1\.", " ".join(story.split())
        )
        assert "Succeeded: " in user.paceline(follow)
        user.paceline(download)
        assert list(user.folder.glob("runs/train-*/out/model.safetensors"))
        assert not list(user.folder.rglob("_paceline"))  # A success deletes Paceline's saves.
        user.paceline(delete)
        assert re.search(r"train +Succeeded +\w{8} .* 600 ", user.paceline(listing))
