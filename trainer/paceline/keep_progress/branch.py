"""`runPolicy.branch`: begin a new training at a save of an earlier one, whose files are only read.

The save is loaded and checked as in any resume. The optimizers and their schedules then get the settings that the
script has given them, which the framework has just replaced by the saved ones.
"""

from __future__ import annotations

import inspect
import json
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.keep_progress import saves
from paceline.keep_progress.identity import Identity
from paceline.keep_progress.saves import Save

NO_SAVE = (
    "Paceline has no record of a checkpoint of it; it has them for a Trainer or Lightning script that ran with "
    "--keep-progress and saved the model and the optimizer to a volume"
)
SAME_FOLDER = "the script would write into {folder}, which has that run's checkpoints; give it another output folder"
SEVERAL_CALLS = "that run has trained several models, and this call begins like none of them"
OTHER_SCHEDULER = "Paceline cannot move a {name} to that step; use a scheduler of torch.optim"
OUTPUT = "output"  # The file in a call's folder that names the folder of the script's checkpoints.
NO_STEP_LEFT = "this training would end there; give it more steps or epochs"


def origin(branch: Mapping[str, Any], own_folder: Path, output: Path, own: Identity) -> Save:
    """Return the earlier training's save, given `StopSettings.branch`. Raises OSError, or ValueError with the fix."""
    folder, files = _folders(branch, own_folder)
    calls = saves.calls_in(folder) if folder.is_dir() else []
    taken = [Path(_moved_path(each.read_text(), files)) for call in calls for each in call.glob(OUTPUT)]
    found = [_moved(save, files) for call in calls for save in saves.of_call(call)]
    usable = sorted((each for each in found if not each.problem()), key=lambda each: each.record.step)
    taken += [parent for each in usable for parent in each.checkpoint.parents]
    if output.is_dir() and output.resolve() in map(Path.resolve, taken):
        raise ValueError(SAME_FOLDER.format(folder=output))
    if len({each.folder.parent for each in usable}) > 1:
        usable = [each for each in usable if each.folder.parent.name.startswith(f"{own.weights}-{own.data}-")]
        if len({each.folder.parent for each in usable}) != 1:
            raise ValueError(SEVERAL_CALLS)
    step = branch.get("step")
    if not (chosen := [each for each in usable if step in (None, each.record.step)]):
        steps = ", ".join(dict.fromkeys(str(each.record.step) for each in usable))
        raise ValueError(f"it has checkpoints only at the steps {steps}" if steps else NO_SAVE)
    return chosen[-1]


def _folders(branch: Mapping[str, Any], own_folder: Path) -> tuple[Path, Path | None]:
    """Return the earlier training's folder of saves, and that with its working directory's files if it is elsewhere."""
    uid = branch["run"]
    name = uid.replace("-", "")
    if not branch.get("folder"):  # Both trainings save to one volume.
        return own_folder.with_name(name), None
    stored = Path(branch["folder"])
    for shared in (stored / uid / "shared", stored / "shared"):  # See `launch/results/shared_folders.py`.
        with suppress(FileNotFoundError):
            if (record := json.loads((shared / "record.json").read_text())).get("training") == uid:
                return shared / "progress" / record["run"].replace("-", ""), shared / "files"
    return (stored / name if (stored / name).is_dir() else own_folder.with_name(name)), None


def _moved(save: Save, files: Path | None) -> Save:
    """Return a save whose paths in the working directory lead to `files` instead."""
    record = save.record
    described = {_moved_path(path, files): each for path, each in record.files.items() if path == record.checkpoint}
    return Save(save.folder, replace(record, checkpoint=_moved_path(record.checkpoint, files), files=described))


def _moved_path(path: str, files: Path | None) -> str:
    return str(files / Path(path).relative_to(Path.cwd())) if files and Path.cwd() in Path(path).parents else path


class OwnSettings:
    """The settings of the optimizers and their schedulers as the script has made them, before anything is loaded."""

    def __init__(self, optimizers: Sequence[Any], schedulers: Sequence[Any]) -> None:
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        self._groups = deepcopy([{key: each for key, each in group.items() if "param" not in key} for group in groups])
        self._schedules = deepcopy([each.state_dict() for each in schedulers])

    def apply(self, optimizers: Sequence[Any], schedulers: Sequence[Any]) -> None:
        """Set them again, and advance each new schedule as far as the loaded one had come. Raises ValueError."""
        for index, group in enumerate(group for optimizer in optimizers for group in optimizer.param_groups):
            group.update(self._groups[index])
        for index, scheduler in enumerate(schedulers):
            if (reached := getattr(scheduler, "last_epoch", None)) is None:
                raise ValueError(OTHER_SCHEDULER.format(name=type(scheduler).__name__))
            scheduler.load_state_dict(self._schedules[index])
            # A schedule that follows a metric, such as ReduceLROnPlateau, begins again.
            follows_metric = "metrics" in inspect.signature(scheduler.step).parameters
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # torch warns of a scheduler that steps before its optimizer.
                for _ in range(0 if follows_metric else int(reached - scheduler.last_epoch)):
                    scheduler.step()
