"""`--branch RUN[@STEP]` of `run` and `submit`: set `runPolicy.branch`, with what differs from that run."""

import secrets
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.base import manifest
from paceline.base.manifest import arguments, scripts
from paceline.base.terminal.text import printable
from paceline.client import Submission, pod_settings, repetition, shared_dirs
from paceline.diagnosis.reports import manifest_differences
from paceline.diagnosis.reports.sources import run_folders
from paceline.launch.local.run_options import SAVES, RunOptions
from paceline_core.errors import SpecError
from paceline_core.manifest import results_policy, secret_values
from paceline_core.manifest.run_policy import DIFFERENCE_LENGTH, MAX_DIFFERENCES
from paceline_core.story import run_ids
from paceline_core.story.description import Description

Object = dict[str, Any]
NOT_KEPT = (
    "--branch {run}: is not a run with --keep-progress, so its checkpoints cannot be checked; have the script load one "
    "by itself, or for a script that calls paceline.distribute(), use --resume"
)


def in_local_manifest(text: str, file: Path, run: str, step: int | None) -> str:
    """Return a manifest's text with the branch from the run in this folder. Raises SpecError."""
    earlier = run_folders.at(run)
    run_id = RunOptions.read(earlier.folder).run_id if earlier else None
    if earlier is None or run_id is None:
        raise SpecError([NOT_KEPT.format(run=run) if earlier else f"--branch {run}: there is no such run folder"])
    document = manifest.document(text, file)
    origin = {"run": run_id, "name": run, "folder": str((earlier.folder / SAVES).resolve()), "step": step}
    add(document, manifest.document(earlier.written(), earlier.folder), origin)
    return scripts.to_yaml(document)


def in_submission(submission: Submission, described: Description, step: int | None, name: str | None) -> Submission:
    """Return a submission that branches from a run, under a name of its own. Raises SpecError."""
    run = run_ids.short(described.uid)
    earlier = repetition.as_submitted(described)
    if earlier is None or not earlier["spec"].get("runPolicy", {}).get("keepProgress"):
        raise SpecError([NOT_KEPT.format(run=run)])
    earlier_name = earlier["metadata"]["name"]
    if name == earlier_name:
        raise SpecError([f"--name {name}: a branch needs another name than its origin, because that names its folder"])
    shared = bool(shared_dirs.of(earlier))
    to = earlier["spec"].get("results", {}).get("to", "")
    if not (shared or pod_settings.has_lasting_volume(earlier)):
        raise SpecError([f"--branch {run}: its checkpoints are on no volume; run with --shared-dir or --volume"])
    if shared and (submission.storage or "").rstrip("/") != described.submitted.storage:
        raise SpecError([f"--branch {run}: needs that run's storage, which has its checkpoints; leave --storage out"])
    document = deepcopy(submission.manifest)
    document["metadata"]["name"] = name or f"{earlier_name[: scripts.LONGEST_NAME - 7]}-{secrets.token_hex(3)}"
    document["spec"].get("results", {}).pop("resume", None)
    folder = f"{to}/{earlier_name}/{results_policy.FOLDER}" if shared else None
    origin = {"run": described.uid, "name": f"{earlier_name} ({run})", "folder": folder, "step": step}
    private = [f"env[{each}]" for each in submission.private_variables]
    add(document, earlier, origin, ["the code"] * (submission.code is not None) + private)
    return replace(submission, manifest=document)


def as_resumed(text: str, file: Path, run: str) -> str:
    """Return a manifest's text with the branch of the resumed run, which may have no save of its own yet."""
    if (branch := run_folders.Run(Path(run)).training().spec.run_policy.branch) is None:
        return text
    document = manifest.document(text, file)
    fields = {"keepProgress": True, "branch": branch.model_dump(mode="json", exclude_defaults=True)}
    document["spec"]["runPolicy"] = (document["spec"].get("runPolicy") or {}) | fields
    return scripts.to_yaml(document)


def add(document: Object, earlier: Object, origin: Mapping[str, Any], again: Sequence[str] = ()) -> None:
    """Make a manifest branch from the run that had the manifest `earlier`. `origin` has the other fields.

    `again` names what is given again, but cannot be compared or must not be shown.
    """
    document["spec"]["runPolicy"] = (document["spec"].get("runPolicy") or {}) | {"keepProgress": True}
    both = [secret_values.removed_from(each) for each in (earlier, document)]
    commands = [Description(manifest=each).command for each in both]
    rows = [(name, *values) for name, values in arguments.differences(commands).items()]
    fields = manifest_differences.differences([scripts.to_yaml({"spec": each["spec"]}) for each in both])
    left_out = ("].command", "].args", "runPolicy.branch", "runPolicy.suspend", *again)
    rows += [row for row in fields if not any(each in row[0] for each in left_out)]
    changes = [f"{name}: {new} instead of {old}" for name, old, new in rows] + [
        f"{each}: given again" for each in again
    ]
    texts = [printable(each, DIFFERENCE_LENGTH - 3) for each in changes]
    known = {key: value for key, value in origin.items() if value is not None}
    document["spec"]["runPolicy"]["branch"] = known | {"differences": texts[:MAX_DIFFERENCES]}
