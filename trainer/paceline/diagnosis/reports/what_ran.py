"""Put the description of a run into words, for `describe`, the report and a comparison."""

import shlex
from collections.abc import Sequence
from contextlib import suppress

from paceline.base.terminal.text import printable
from paceline_core.errors import SpecError
from paceline_core.manifest import validation
from paceline_core.manifest.pod_template import TRAINER_CONTAINER
from paceline_core.manifest.run_policy import Branch
from paceline_core.story import run_ids
from paceline_core.story.description import Description, Submitted

UNKNOWN = "unknown"
NONE = "none"
LONGEST = 2000  # Characters of one fact.
COMMAND = "command"
IMAGE = "image"
CODE_ADDRESS = "code"
ID = "ID"


def facts(described: Description) -> dict[str, str]:
    """Return each fact about a run by its label, as printable text."""
    command = image = ""
    with suppress(SpecError):
        containers = validation.training(described.manifest).spec.workers.template.spec.containers
        trainer = next(each for each in containers if each.name == TRAINER_CONTAINER)
        command = shlex.join([*trainer.command, *trainer.args])
        image = trainer.image or ""
    submitted = described.submitted
    software = described.software
    absent = NONE if software.torch else ""
    values = {
        ID: run_ids.short(described.uid),
        COMMAND: command,
        IMAGE: image,
        "image digest": described.image_digest.rpartition("@")[2],
        CODE_ADDRESS: submitted.code_address
        or ("not stored" if submitted.code_sha256 else "none submitted" if command else ""),
        "git commit": _commit(submitted),
        "Python": software.python,
        "torch": software.torch,
        "CUDA": software.cuda or absent,
        "NCCL": software.nccl or absent,
        "GPU": NONE if software.device == "cpu" else software.device,
        "submitted by": described.submitter,
    }
    return {label: printable(value, LONGEST) or UNKNOWN for label, value in values.items()}


def lines(described: Description) -> list[str]:
    """Return the facts as a few lines for a terminal."""
    known = facts(described)
    if all(value == UNKNOWN for label, value in known.items() if label != ID):
        run = "" if known[ID] == UNKNOWN else f"Run {known[ID]}. "
        return [f"{run}Its command, image, code and versions are unknown, because its record does not have them."]
    versions = ", ".join(f"{label} {known[label]}" for label in ("Python", "torch", "CUDA", "NCCL", "GPU"))
    code = [f"Code: {known[CODE_ADDRESS]}, git commit {known['git commit']}"] if described.submitted.code_sha256 else []
    submitter = f", submitted by {known['submitted by']}" if described.submitter else ""
    return [
        f"Run {known[ID]}{submitter}: {known[COMMAND]}",
        f"Image: {known[IMAGE]}, digest {known['image digest']}",
        *code,
        versions,
    ]


def origin(branch: Branch | None) -> list[str]:
    """Return the lines that name the run from which a run has branched, and what differs from it."""
    if branch is None:
        return []
    where = f"step {branch.step:,}" if branch.step else "what was then its newest checkpoint"
    lines = [f"Branched from {branch.name} at {where}.", *(f"  {each}" for each in branch.differences)]
    return [printable(line, LONGEST) for line in lines]


def differences(descriptions: Sequence[Description]) -> list[tuple[str, ...]]:
    """Return a row for each fact that is known to differ, except those that the manifests show."""
    # The same code has another address under another name.
    columns = [
        facts(each) | {CODE_ADDRESS: printable(each.submitted.code_sha256[:12]) or UNKNOWN} for each in descriptions
    ]
    rows = [
        (label, *(column[label] for column in columns)) for label in columns[0] if label not in (ID, COMMAND, IMAGE)
    ]
    return [row for row in rows if len(set(row[1:]) - {UNKNOWN}) > 1]


def _commit(submitted: Submitted) -> str:
    return submitted.commit and submitted.commit[:12] + (" with changes" if submitted.has_changes else "")
