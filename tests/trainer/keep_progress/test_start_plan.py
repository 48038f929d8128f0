"""The choice of the save to resume from, and what tells one training from another."""

import random
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from paceline.keep_progress import identity, saves
from paceline.keep_progress.start_plan import CallDescription, plan_start
from paceline.keep_progress.stop_folder import StopSettings
from paceline_core.diagnosis import resume


class Starts:
    """Successive starts of one training, whose script saves to the folder `out`."""

    def __init__(self, folder):
        self.folder = folder
        self.attempt = 0
        self.saves = 0
        (folder / "out").mkdir()

    def begin(self, seed=0, label=1.0, dropout=0.1, batch_size=2, is_new_attempt=True, **settings):
        """Return the step at which the call begins."""
        self.attempt += is_new_attempt
        model = torch.nn.Sequential(torch.nn.Linear(2, 2, bias=False), torch.nn.Dropout(dropout))
        torch.nn.init.normal_(model[0].weight, generator=torch.Generator().manual_seed(seed))
        loader = DataLoader(TensorDataset(torch.tensor([0.0] * 99 + [label])), batch_size)
        usual = {"learning_rate": 0.1, "logging_steps": 10, "output_dir": "out"}
        call = CallDescription(
            model, lambda: [loader], [identity.deciding_arguments(usual | settings)], [self.folder / "out"], None
        )
        self.plan = plan_start(
            StopSettings("", "run", str(self.attempt), 1.0, saves=str(self.folder / "own")), 1, lambda: call
        )
        return self.plan.step

    def save(self, step, is_last=False, later=(), is_own=False):
        self.saves += 1
        folder = Path(self.plan.call, f"{step}-{self.plan.token}-{self.saves:06}")
        folder.mkdir()
        saves.part_of(folder, 0).write_text("part")
        checkpoint = folder / "checkpoint" if is_own else self.folder / f"out/checkpoint-{step}"
        checkpoint.write_text(f"{step:03}")
        saves.commit(folder, step, is_last, checkpoint, later)
        return folder


@pytest.fixture
def starts(tmp_path):
    starts = Starts(tmp_path)
    assert starts.begin() == 0
    return starts


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        ({"seed": 1}, "first weights"),
        ({"label": 2.0}, "data"),
        ({"batch_size": 4}, "data"),
        ({"dropout": 0.2}, "settings"),
        ({"learning_rate": 0.2}, "settings"),
        ({"loss_type": "focal"}, "settings"),
        ({"drop_path_rate": 0.1}, "settings"),
        ({"metric_for_best_model": "val/loss"}, "settings"),
    ],
)
def test_other_training_starts_over_and_is_told_what_differs(starts, change, difference):
    starts.save(5)
    assert starts.begin(**change) == 0
    assert f"does not resume from step 5, because that training had other {difference};" in starts.plan.warning
    assert starts.begin() == 5


@pytest.mark.parametrize("change", [{"logging_steps": 1}, {"output_dir": "other"}, {"cache": "/scratch/2"}])
def test_what_is_only_shown_or_stored_is_the_same_training(starts, change):
    starts.save(5)
    assert (starts.begin(**change), starts.plan.warning) == (5, "")


def test_equal_calls_of_one_attempt_keep_their_own_saves(starts):
    starts.save(9, is_last=True)
    assert starts.begin(is_new_attempt=False) == 0
    starts.save(3)
    assert (starts.begin(), starts.begin(is_new_attempt=False)) == (9, 3)


@pytest.mark.parametrize("content", [None, "", "999"], ids=["missing", "truncated", "overwritten"])
def test_checkpoint_that_has_changed_is_passed_over_and_left_alone(starts, content):
    starts.save(1)
    starts.save(2)
    file = starts.folder / "out/checkpoint-2"
    file.unlink() if content is None else file.write_text(content)
    before = sorted((starts.folder / "out").iterdir())
    assert starts.begin() == 1
    assert "checkpoint-2 was changed or deleted; it resumes from step 1" in starts.plan.warning
    assert sorted((starts.folder / "out").iterdir()) == before


def test_restart_of_many_calls_keeps_the_save_of_the_stopped_one(starts):
    for seed in range(1, 21):
        starts.begin(seed, is_new_attempt=False)
        starts.save(100 + seed, is_last=seed < 20)
    assert len(saves.calls_in(starts.folder / "own")) == saves.KEPT_CALLS
    starts.begin()
    assert [starts.begin(seed, is_new_attempt=False) for seed in range(1, 21)][-1] == 120


def test_data_that_cannot_be_sampled_is_refused():
    with pytest.raises(ValueError, match="could not read the training data"):
        identity.sample_data(lambda: [torch.distributed.all_reduce(torch.ones(1))])


def test_save_is_unusable_once_its_best_checkpoint_is_overwritten(starts):
    (best := starts.folder / "out/best").write_text("first fold")
    starts.save(2, later=[str(best)])
    best.write_text("other fold")
    assert starts.begin() == 0


def test_rejected_save_and_half_written_record_are_passed_over(starts):
    older, newer = starts.save(1), starts.save(2)
    (newer / saves.RECORD).write_text('{"step": 2, "checkp')
    assert starts.begin() == 1
    saves.reject(older, "a weight was not restored")
    assert starts.begin() == 0
    assert "because a weight was not restored; the training begins as the script asks" in starts.plan.warning


def test_two_good_saves_are_kept_without_a_rename(starts, monkeypatch):
    for name in ("rename", "replace"):
        monkeypatch.setattr(f"os.{name}", lambda *_: pytest.fail("a mounted bucket may refuse to rename"))
    folders = [starts.save(step, is_own=True) for step in (1, 2, 3)]
    saves.reject(folders[2], "it does not load")
    folders.append(starts.save(4, is_own=True))
    assert [each.exists() for each in folders] == [False, True, False, True]


def test_save_of_a_checkpoint_of_the_script_stays_as_long_as_that_does(starts):
    folders = [starts.save(step) for step in (1, 2, 3)]
    (starts.folder / "out/checkpoint-2").unlink()
    folders += [starts.save(step, is_own=True) for step in (4, 5)]
    assert [each.exists() for each in folders] == [True, False, True, True, True]
    saves.note_success(folders[0].parents[1], "first", 0, 1)
    assert [each.exists() for each in folders] == [True, False, True, False, False]


def test_saves_are_deleted_once_all_workers_of_one_attempt_have_succeeded(starts):
    folder = starts.save(1, is_own=True).parents[1]
    saves.note_success(folder, "first", 0, 2)
    saves.note_success(folder, "second", 1, 2)
    assert folder.exists()
    saves.note_success(folder, "second", 0, 2)
    assert not folder.exists()


def test_every_attempt_in_a_pod_finds_the_same_folder(tmp_path, monkeypatch):
    monkeypatch.setattr("paceline.base.files.mounts.volume_of", lambda _: tmp_path)
    found = {saves.folder_in_pod(tmp_path / name, "run") for name in ("out", "2027-01-01/out", "2027-01-02/out")}
    assert found == {tmp_path / "_paceline/run"}


def test_folder_that_cannot_be_written_is_reported_at_the_start(tmp_path):
    (tmp_path / "own").touch()
    starts = Starts(tmp_path)
    starts.begin()
    assert "its saves cannot be stored" in starts.plan.problem


def test_sampling_the_data_changes_no_dataset_generator_or_open_file(tmp_path):
    class Lines:
        reads = 0

        def __len__(self):
            return 4

        def __getitem__(self, _):
            self.reads += 1
            return random.random(), file.read(1)

    (tmp_path / "rows").write_text("abcdefghij")
    state = random.getstate()
    with (tmp_path / "rows").open("rb", buffering=0) as file:
        dataset = Lines()
        assert identity.sample_data(lambda: [dataset]).is_random
        assert (dataset.reads, file.tell(), random.getstate()) == (0, 0, state)


def test_save_that_would_not_fit_is_warned_of_with_a_grace_period_that_would():
    assert resume.slow_save(20.0, 5.0, grace=30.0) == []
    (warning,) = resume.slow_save(40.0, 5.0, grace=30.0)
    assert "terminationGracePeriodSeconds to at least 90" in warning.message


def test_save_beside_many_checkpoints_reads_few_records(starts, monkeypatch):
    for step in range(1, 101):
        starts.save(step)
    read, read_text = [], Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda path, **options: read.append(path) or read_text(path, **options))
    state = random.getstate()
    starts.save(101)
    assert 0 < [each.name for each in read].count(saves.RECORD) <= 2 * saves.EXAMINED_SAVES
    assert random.getstate() == state
    assert [each.record.step for each in saves.of_call(Path(starts.plan.call))] == list(range(101, 0, -1))


def test_saves_of_deleted_checkpoints_are_removed_although_the_script_keeps_many(starts):
    for step in range(1, 301):
        starts.save(step)
        (starts.folder / f"out/checkpoint-{step - 30}").unlink(missing_ok=True)
    steps = [each.record.step for each in saves.of_call(Path(starts.plan.call))]
    assert steps[:30] == list(range(300, 270, -1))
    assert min(steps) > 200
