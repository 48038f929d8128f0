"""The choice of the checkpoint to resume from, and the conditions under which nothing is kept."""

import sys
from types import SimpleNamespace

import pytest
import torch

from paceline.keep_progress import checkpoints
from paceline.keep_progress._torch.transformers_trainer import KeptTrainer
from paceline.keep_progress.framework_call import FrameworkCall, unknown_version
from paceline.keep_progress.stop_folder import StopSettings
from paceline_core.diagnosis import resume


class Starts:
    """Successive starts of single-rank trainings that save to one folder."""

    def __init__(self, folder):
        self.folder = folder
        self.count = 0
        self.warnings = []

    def begin(self, run="own", call=1, is_new_attempt=True, **settings):
        self.count += is_new_attempt
        keeper = SimpleNamespace(
            settings=StopSettings("", run, str(self.count), 1.0, **settings),
            calls=call,
            warn=self.warnings.append,
            cannot_keep=self.warnings.append,
            begin_agreement=lambda *_: None,
        )
        self.call = FrameworkCall(keeper, [self.folder], torch.device("cpu"), settings=())
        self.is_kept = self.call.begin("Trainer", ranks=1)
        return self.call.newest and self.call.newest.path.name

    def save(self, step, name=None, fails=False, is_resumable=True):
        path = self.folder / (name or f"checkpoint-{step}")

        def write():
            if name is None:
                path.mkdir(exist_ok=True)
            (path if name else path / "weights").write_text(f"{step:03}" * (1 if fails else 10))
            if fails:
                raise KeyboardInterrupt

        if not fails:
            return self.call.save(path, write, step, False, is_resumable)
        with pytest.raises(KeyboardInterrupt):
            self.call.save(path, write, step, False, is_resumable)
        return False

    def names(self):
        return sorted(each.name for each in self.folder.iterdir() if each.name != checkpoints.RECORDS)


@pytest.fixture
def starts(tmp_path):
    starts = Starts(tmp_path / "out")
    assert starts.begin() is None
    return starts


def test_start_leaves_the_folder_empty(starts):
    assert (starts.is_kept, list(starts.folder.iterdir())) == (True, [])


def test_half_written_checkpoint_is_renamed_and_the_one_before_is_used(starts, caplog):
    starts.save(9)
    starts.save(10)
    for suffix in ("", "-1"):
        starts.save(11, fails=True)
        assert starts.begin() == "checkpoint-10"
        assert f"renamed to _checkpoint-11.incomplete{suffix}," in caplog.text
    assert starts.names() == [
        "_checkpoint-11.incomplete",
        "_checkpoint-11.incomplete-1",
        "checkpoint-10",
        "checkpoint-9",
    ]


@pytest.mark.parametrize("content", [None, "", "999" * 10], ids=["missing", "truncated", "overwritten"])
def test_checkpoint_that_changed_after_its_save_is_not_used(starts, content):
    starts.save(1)
    starts.save(2)
    file = starts.folder / "checkpoint-2/weights"
    file.unlink() if content is None else file.write_text(content)
    assert starts.begin() == "checkpoint-1"


def test_interrupted_overwrite_keeps_the_earlier_file(starts):
    starts.save(1, "last.ckpt")
    starts.save(2, "last.ckpt")
    assert starts.names() == ["last.ckpt"]
    starts.save(3, "last.ckpt", fails=True)
    assert (starts.folder / starts.begin()).read_text() == "002" * 10


def test_checkpoints_of_others_are_neither_used_nor_renamed(starts, monkeypatch):
    starts.save(5)
    starts.save(6, fails=True)
    assert starts.begin(run="other") is None
    assert starts.names() == ["checkpoint-5", "checkpoint-6"]
    assert starts.begin(call=2) is None
    assert starts.begin() == "checkpoint-5"
    starts.save(7)
    assert starts.begin(is_new_attempt=False) == "checkpoint-5"  # A later program of the same command.
    monkeypatch.setattr(sys, "argv", [*sys.argv, "--fold=2"])
    assert starts.begin() is None


def test_checkpoint_without_the_optimizer_is_left_alone(starts):
    starts.save(1)
    starts.save(2, is_resumable=False)
    assert (starts.begin(), starts.names()) == ("checkpoint-1", ["checkpoint-1", "checkpoint-2"])


@pytest.mark.parametrize(
    ("saves", "requested", "expected"),
    [
        ([], "elsewhere/checkpoint-500", "elsewhere/checkpoint-500"),
        ([], None, None),
        ([False], "elsewhere/checkpoint-500", "out/checkpoint-1"),
        ([True], "elsewhere/checkpoint-500", "elsewhere/checkpoint-500"),
        ([True], "out/checkpoint-1", None),
        ([True], True, None),
        ([False, True], True, "out/checkpoint-1"),
    ],
)
def test_scripts_own_checkpoint_is_only_where_it_begins(starts, monkeypatch, saves, requested, expected):
    """`saves` says of each save whether it fails."""
    monkeypatch.chdir(starts.folder.parent)
    for step, fails in enumerate(saves, 1):
        starts.save(step, fails=fails)
    starts.begin()
    module = SimpleNamespace(get_last_checkpoint=lambda folder: max(folder.glob("checkpoint-*"), default=None))
    kept = KeptTrainer(module, None, starts.call, SimpleNamespace(args=SimpleNamespace(output_dir="out")))
    chosen = kept.checkpoint_to_resume(requested)
    assert (chosen and chosen.removeprefix(f"{starts.folder.parent}/")) == expected


def test_folder_that_cannot_keep_a_checkpoint_is_reported_at_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr("paceline.base.files.mounts.volume_of", lambda _: None)
    starts = Starts(tmp_path)
    starts.begin(is_in_pod=True)
    assert starts.is_kept
    assert "on the pod's own disk" in starts.warnings.pop()
    (tmp_path / "file").touch()
    starts.folder = tmp_path / "file/out"
    starts.begin()
    assert not starts.is_kept
    assert "cannot be used" in starts.warnings.pop()


@pytest.mark.parametrize(("version", "is_known"), [("4.57.1", False), ("5.6.0", True), ("99.0.0", False)])
def test_only_known_versions_are_steered(version, is_known):
    assert (unknown_version("transformers", version) == "") == is_known


def test_save_that_would_not_fit_is_warned_of_with_a_grace_period_that_would():
    assert resume.slow_save(20.0, 5.0, grace=30.0) == []
    (warning,) = resume.slow_save(40.0, 5.0, grace=30.0)
    assert "terminationGracePeriodSeconds to at least 90" in warning.message
