"""A folder that cannot keep a training's saves is reported when the training begins."""

from types import SimpleNamespace

import pytest
import torch

from paceline.keep_progress._torch import process_group
from paceline.keep_progress.framework_call import FrameworkCall
from paceline.keep_progress.start_plan import CallDescription
from paceline.keep_progress.stop_folder import StopSettings


@pytest.mark.parametrize(
    ("seen", "has_volume", "is_kept", "warning"),
    [
        ([True, True], True, True, ""),
        ([True, False], True, False, "is not the same folder on all ranks"),
        ([True, True], False, True, "is on the pod's own disk"),
    ],
)
def test_folder_must_be_shared_and_outlive_the_pod(tmp_path, monkeypatch, seen, has_volume, is_kept, warning):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("paceline.base.files.mounts.volume_of", lambda _: tmp_path if has_volume else None)
    monkeypatch.setattr(process_group, "from_all_ranks", lambda _: seen)
    warnings = []
    settings = StopSettings("", "run", "attempt", 1.0, is_in_pod=True)
    keeper = SimpleNamespace(settings=settings, calls=1, begin_agreement=lambda *_: None)
    keeper.warn = keeper.cannot_keep = warnings.append
    model = torch.nn.Linear(1, 1)
    description = CallDescription(model, list, [], [tmp_path / "out"], None)
    assert FrameworkCall(keeper, torch.device("cpu")).begin(1, model, lambda: description) == is_kept
    assert [warning in each for each in warnings] == ([True] if warning else [])
    assert not (tmp_path / "out").exists()
