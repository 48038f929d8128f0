"""`paceline describe`: print the story of a training, from its run folder, its record or its status."""

import shutil
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from paceline.base import json_text
from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable
from paceline.cli.report_sources import RunFinder
from paceline.client import records
from paceline.client.training_info import TrainingInfo
from paceline.diagnosis.reports import what_ran
from paceline.diagnosis.reports.sources import run_folders
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline.diagnosis.reports.story import run_story, story_text
from paceline_core.errors import SpecError
from paceline_core.manifest import validation
from paceline_core.manifest.run_policy import PODS_KEPT
from paceline_core.result import Result
from paceline_core.story import events, run_ids
from paceline_core.story.story import Story, tell

LONGEST = 2000  # Characters of a warning.
MAX_WIDTH = 120
LEAST_WIDTH = 40
# These conditions exist only while they have something to say. Each has the prefix of its message here.
NOTICES = {"Unhealthy": "warning: ", "ProgressLost": "warning: ", PODS_KEPT: ""}


def describe(finder: RunFinder, name: str | None, output: str) -> None:
    """Print the story of a run or a training, by default of the newest run, as text or as JSON. Raises SpecError."""
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        finder = replace(finder, parent=Path(folder))
        found = run_folders.newest() if name is None else finder.find(name)
        story, run = (_of_run(found), found) if isinstance(found, Run) else _of_training(finder, found)
        evidence = run.evidence() if run and output == "json" else None
        training = None if isinstance(found, Run) else found
        described = run.description() if run else records.described(training)
        branch = None
        with suppress(SpecError):  # An observed job has no manifest.
            spec = (found.training() if isinstance(found, Run) else validation.training(found.resource)).spec
            branch = spec.run_policy.branch
    if output == "json":
        run_id = run_ids.short(described.uid) if described else ""
        more: dict[str, object] = {"id": run_id or None, "description": described, "evidence": evidence}
        more["branch"] = branch and branch.model_dump()
        print(json_text.dumps(story_text.to_json(story) | msgspec.to_builtins(more), indent=1))
        return
    width = max(LEAST_WIDTH, min(MAX_WIDTH, shutil.get_terminal_size((MAX_WIDTH, 0)).columns))
    print("\n".join(story_text.lines(story, width, state=training.phase if training else "")))
    if described is not None:
        print("", *what_ran.lines(described), sep="\n")
    if branch is not None:
        print("", *what_ran.origin(branch), sep="\n")
    for condition in training.status.get("conditions", ()) if training else ():
        if condition["type"] in NOTICES:
            notice = printable(NOTICES[condition["type"]] + condition["message"], LONGEST)
            print(f"\n{notice}")


def _of_run(run: Run) -> Story:
    result = run.result() or Result()
    return run_story.read(run.folder, result.training or Path(run.name).name, result)


def _of_training(finder: RunFinder, training: TrainingInfo) -> tuple[Story, Run | None]:
    """Return a training's story and its record. If that cannot be read, return the part that the status has."""
    try:
        run = finder.of_training(training)
        story = _of_run(run)
        return story if training.has_ended else replace(story, result=""), run
    except SpecError as error:
        warning = f"warning: {error}. The status has only the last ten failures and attempts, without their logs."
        standard_streams.say(printable(warning, LONGEST))
    return tell(training.name, events.of_status(training.status), []), None
