"""Decide, on rank 0, where one call of a training loop begins."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from paceline.keep_progress import branch, identity, released_checkpoints, saves
from paceline.keep_progress.identity import Identity
from paceline.keep_progress.stop_folder import StopSettings

UNUSABLE = "its saves cannot be stored: {error}"
UNREADABLE = "Paceline cannot read its state: {error!r}"
NOT_RESUMED = "runPolicy.keepProgress does not resume from step {step}, because {reason}; {instead}"
AS_ASKED = "the training begins as the script asks"
PARTS = {"weights": "first weights", "data": "data", "settings": "settings"}


class CallDescription(NamedTuple):
    """The facts about a call that an adapter has before the framework loads anything."""

    model: torch.nn.Module
    loaders: Callable[[], Sequence[Any]]  # It is called in a forked process.
    settings: Sequence[object]  # For `identity.of_call`.
    outputs: Sequence[Path]  # The folders of the script's checkpoints, the current one first.
    released_settings: object  # Those by which release 0.6.0 has recognized a call.


class StartPlan(NamedTuple):
    """Rank 0's decision, which all ranks follow. It is sent as JSON, because the script may lack Paceline's classes."""

    problem: str = ""  # Why nothing is kept.
    warning: str = ""  # Why the call does not resume from a save.
    call: str = ""  # Its folder.
    token: str = ""  # It tells this call's saves and messages from all others.
    is_data_random: bool = False
    checkpoint: str = ""  # The one that the framework loads, if any.
    step: int = 0
    is_last: bool = False
    save: str = ""  # The folder of that checkpoint's save. One of release 0.6.0 has none.
    is_branch: bool = False  # That save is another training's.
    has_same_data: bool = True


def plan_start(settings: StopSettings, position: int, describe: Callable[[], CallDescription]) -> StartPlan:
    """Return the plan for the script's call at this position, counted from 1."""
    try:
        return _plan(settings, position, describe())
    except OSError as error:
        return StartPlan(UNUSABLE.format(error=error))
    except Exception as error:  # The script's objects may be of any kind.
        return StartPlan(UNREADABLE.format(error=error))


def _plan(settings: StopSettings, position: int, call: CallDescription) -> StartPlan:
    folder = Path(settings.saves) if settings.saves else saves.folder_in_pod(call.outputs[0], settings.run_id)
    data = identity.sample_data(call.loaders)
    own = identity.of_call(call.model, data, call.settings)
    call_folder = saves.begin_call(folder, "-".join(own), settings.start)
    (call_folder / branch.OUTPUT).write_text(str(call.outputs[0]))
    token = os.urandom(4).hex()  # The script's random state must not change.
    plan = StartPlan(call=str(call_folder), token=token, is_data_random=data.is_random)
    refused = None
    saves.reject_after_failures(call_folder)
    for save in saves.of_call(call_folder):
        if not (problem := save.problem()):
            step = save.record.step
            warning = NOT_RESUMED.format(**refused, instead=f"it resumes from step {step}") if refused else ""
            plan = plan._replace(warning=warning, save=str(save.folder), checkpoint=str(save.checkpoint))
            return plan._replace(step=step, is_last=save.record.is_last)
        refused = refused or {"step": save.record.step, "reason": problem}
    if settings.branch and position == 1:
        try:
            save = branch.origin(settings.branch, folder, call.outputs[0], own)
        except ValueError as error:
            return StartPlan(str(error))
        plan = plan._replace(save=str(save.folder), checkpoint=str(save.checkpoint), step=save.record.step)
        return plan._replace(is_branch=True, has_same_data=f"-{own.data}-" in save.folder.parent.name)
    if not refused and (
        old := released_checkpoints.newest(call.outputs, settings.run_id, position, call.released_settings)
    ):
        return plan._replace(checkpoint=old.path, step=old.step, is_last=old.is_last)
    instead = AS_ASKED if refused else f"{AS_ASKED}; to continue a run with other settings, use --branch"
    refused = refused or _other_unfinished_call(folder, own, settings.start)
    return plan._replace(warning=NOT_RESUMED.format(**refused, instead=instead) if refused else "")


def _other_unfinished_call(folder: Path, own: Identity, start: str) -> dict[str, Any] | None:
    """Return the step of an earlier attempt's unfinished call, and how it differs from this one, or None."""
    for call in saves.calls_in(folder):
        found = saves.of_call(call)
        different = own.differences(Identity(*call.name.split("-")[:-1]))
        if found and different and not found[0].record.is_last and not (call / f"began-{start}").exists():
            reason = f"that training had other {' and '.join(PARTS[each] for each in different)}"
            return {"step": found[0].record.step, "reason": reason}
    return None
