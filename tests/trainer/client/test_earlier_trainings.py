"""`--shared-dir` and `--resume-from`, against an in-memory cluster. A link stands in for the pod's mount."""

import errno
import shutil
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest

from paceline.client import Script, SpecError, Submission
from paceline.client.results import Stored, Target
from paceline.client.storage import Location
from paceline.keep_progress import saves
from paceline.launch.results.result_files import PodState
from paceline.training.checkpoint import manifest
from paceline_core.diagnosis.script_progress import CONTINUES_RUN
from tests.support.pod_results import Pod, Pods, contents
from tests.trainer.client.test_creation import URL, a_submission, cluster  # noqa: F401
from tests.trainer.client.test_submissions import pods_of

SHARED = {"shared_dirs": ["./output/"]}


class User:
    def __init__(self, api, volume, root):
        self.api = api
        self.volume = volume
        self.pods = Pods(root, volume / "mine")
        (root / "project").mkdir()
        (root / "project/train.py").touch()
        script = Script(root / "project/train.py", workers=1)
        self.submission = replace(Submission.of_script(script, root / "project"), command="submit train.py -- -v")

    def trains(self, uid, files, state=PodState.FAILED, **options):
        """Submit a training that writes these files, and return those in `output` that it started with."""
        worker, _ = pods_of(self.api.submit(self.submission, storage=URL, **options))
        resumes = "resume" in options or "resume_from" in options
        pod = Pod(self.pods.root, f"{self.pods.url}/results/{uid}", 0, workers=1, resumes=resumes)
        assert not any("subPath" in mount for mount in worker["spec"]["initContainers"][0]["volumeMounts"])
        trainer = worker["spec"]["containers"][0]
        for mount in trainer["volumeMounts"]:
            if mount["mountPath"] == f"{trainer['workingDir']}/output":
                pod = Pod(self.pods.root, pod.launch.results, 0, workers=1, resumes=resumes, exclude=["/output"])
                (pod.folder / "output").symlink_to(self.volume / mount["subPath"])
        found = contents(pod.begin(int(uid, 16)).folder / "output")
        pod.writes({f"output/{name}": text for name, text in files.items()}).ends(state)
        return found

    def downloads(self, start=""):
        stored = Stored(Location.of_url(self.pods.url), start, is_prefix=bool(start))
        shutil.rmtree(self.pods.root / "target", ignore_errors=True)
        return contents(stored.download(None, Target(self.pods.root / "target")).folder)


@pytest.fixture
def user(cluster, tmp_path, tmp_path_factory):  # noqa: F811
    created = User(cluster, tmp_path, tmp_path_factory.mktemp("pods"))
    with closing(created.pods):
        yield created


@pytest.mark.parametrize("options", [{}, SHARED], ids=["copied", "shared"])
def test_earlier_training_stays_downloadable_after_a_submit_without_resume(user, options):
    user.trains("a1", {"last.pt": "900"}, **options)
    assert user.trains("b2", {"last.pt": "1"}, **options) == {}
    assert any(text.endswith("submit train.py --replace --resume-from a1 -- -v") for text in user.api.said)
    listed = Stored(Location.of_url(user.pods.url)).listed(None)
    assert {(each.id, each.size, each.is_resumed) for each in listed} == {("a1", 3, False), ("b2", 1, True)}
    assert (user.downloads("a"), user.downloads()) == ({"output/last.pt": "900"}, {"output/last.pt": "1"})
    assert user.trains("c3", {"last.pt": "950"}, resume_from="a", **options) == {"last.pt": "900"}
    assert user.trains("d4", {}, PodState.SUCCEEDED, resume=True, **options) == {"last.pt": "950"}
    assert user.trains("e5", {"last.pt": "2"}, fresh=True, **options) == {}
    assert (user.downloads("d4"), user.downloads("b2")) == ({"output/last.pt": "950"}, {"output/last.pt": "1"})


def test_saves_of_keep_progress_get_a_mount_outside_the_shared_folder(user, monkeypatch):
    worker, _ = pods_of(user.api.submit(user.submission, storage=URL, keep_progress=True, **SHARED))
    mounts = {each["mountPath"]: each for each in worker["spec"]["containers"][0]["volumeMounts"]}
    mounted = user.volume / mounts[str(saves.OWN_MOUNT)]["subPath"]
    monkeypatch.setattr(saves, "OWN_MOUNT", mounted)
    output = user.volume / "mine/train/results/shared/files/output"
    assert saves.folder_in_pod(output, "run") == user.volume / "mine/train/results/shared/progress/run"


@pytest.mark.parametrize("options", [{}, SHARED], ids=["copied", "shared"])
def test_training_that_resumes_changes_no_file_of_an_earlier_one(user, options):
    user.trains("a1", {"checkpoint-10": "first"}, PodState.SUCCEEDED, **options)
    user.trains("b2", {"checkpoint-10": "second", "model": "second"}, resume=True, **options)
    assert user.downloads("a1") == {"output/checkpoint-10": "first"}
    user.api.submit(user.submission, storage=URL, resume=True, **options)  # No pod of this one starts.
    assert user.trains("c3", {"checkpoint-10": "third"}, resume_from="a1", **options) == {"checkpoint-10": "first"}
    weights = [user.downloads(uid)["output/checkpoint-10"] for uid in ("a1", "b2", "c3")]
    assert weights == ["first", "second", "third"]


def test_training_that_resumes_gets_the_saves_of_keep_progress(user):
    user.trains("a1", {"last.pt": "900"}, **SHARED)
    record = user.volume / "mine/train/results/shared/progress/record.json"
    record.write_text("{}")
    user.trains("b2", {}, resume=True, **SHARED)
    assert record.read_text() == "{}"


def test_resume_is_refused_if_the_volume_has_no_room_for_the_copy(user):
    user.trains("a1", {"last.pt": "900"}, **SHARED)
    with (
        mock.patch("shutil.copyfile", side_effect=OSError(errno.ENOSPC, "No space left on device")),
        pytest.raises(SpecError, match=r"cannot be copied: .*No space left on device; make room on the volume"),
    ):
        user.trains("b2", {}, resume=True, **SHARED)
    assert user.trains("b2", {}, resume=True, **SHARED) == {"last.pt": "900"}


def test_only_a_training_that_continues_another_tells_its_script(user):
    variables = []
    for uid, resumes in (("a1", True), ("b2", True), ("c3", False)):
        pod = user.pods.start(0, uid=uid, workers=1, resumes=resumes).writes({"last.pt": uid}).ends()
        variables.append(CONTINUES_RUN in pod.variables)
    assert variables == [False, True, False]


def test_copied_folder_becomes_a_shared_one_but_not_the_reverse(user):
    user.trains("a1", {"last.pt": "900"})
    assert user.trains("b2", {"last.pt": "950"}, resume=True, **SHARED) == {"last.pt": "900"}
    assert user.trains("c3", {}, resume=True, **SHARED) == {"last.pt": "950"}
    assert user.downloads() == {"output/last.pt": "950"}
    with pytest.raises(SpecError, match="also pass --shared-dir output"):
        user.trains("d4", {}, resume=True)


def test_earlier_files_are_not_mixed_with_a_later_checkpoint(user):
    user.trains("a1", {"log": "first"})
    user.trains("b2", {"log": "second"})
    (user.volume / "mine/train/step-000000007").mkdir()
    (user.volume / "mine/train/step-000000007" / manifest.FILE).touch()
    for start, cause in (("a1", "a later training's checkpoint at step 7"), ("f", "no training whose ID starts")):
        with pytest.raises(SpecError, match=cause):
            user.trains("c3", {}, resume_from=start)
    assert user.trains("c3", {}, resume_from="a1", fresh=True) == {"log": "first"}


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (SHARED, "also give --storage pvc://CLAIM"),
        (SHARED | {"storage": "s3://team"}, "cannot be mounted: use --storage pvc://CLAIM, or save to a --volume"),
        *(({"shared_dirs": [path], "storage": URL}, "is not a folder inside") for path in (".", "/out", "a/../..")),
        ({"resume_from": "../other", "storage": URL}, "is not a stored training"),
    ],
)
def test_wrong_options_are_refused(options, cause):
    with pytest.raises(SpecError, match=cause):
        a_submission().with_options(**options)
