"""`paceline describe`: print the story of a training, from its run folder, its record or its status."""

import shutil
from pathlib import Path

from paceline.base import json_text
from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable
from paceline.cli import report_sources
from paceline.client import records
from paceline.client.api import Api
from paceline.client.records import Record
from paceline.client.training_info import TrainingInfo
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline.diagnosis.reports.story import run_story, story_text
from paceline_core.errors import SpecError
from paceline_core.result import Result
from paceline_core.story import account, events
from paceline_core.story.account import Story

LONGEST = 2000  # Characters of a warning.
MAX_WIDTH = 120
LEAST_WIDTH = 40


def describe(source: Run | tuple[Api, TrainingInfo], output: str) -> None:
    """Print the story of a run or of a training in the cluster, as text or as JSON. Raises SpecError."""
    story = _of_run(source) if isinstance(source, Run) else _of_training(*source)
    if output == "json":
        print(json_text.dumps(story_text.to_json(story), indent=1))
        return
    state = "" if isinstance(source, Run) else source[1].phase
    width = max(LEAST_WIDTH, min(MAX_WIDTH, shutil.get_terminal_size((MAX_WIDTH, 0)).columns))
    print("\n".join(story_text.lines(story, width, state)))


def _of_run(run: Run) -> Story:
    result = run.result() or Result()
    return run_story.read(run.folder, result.training or Path(run.name).name, result)


def _of_training(api: Api, training: TrainingInfo) -> Story:
    """Return the story in a training's record or, if that cannot be read, the part of it that the status has."""
    try:
        record = Record.of_training(training)
        if record is not None:
            return _of_run(report_sources.download(record, api))
        why = f"{training.name}: {records.NO_RECORD}"
    except SpecError as error:
        why = str(error)
    standard_streams.say(
        printable(f"warning: {why}. The status has only the last failures, without their cost", LONGEST)
    )
    known = events.of_status(training.status)
    return account.tell(training.name, known, [])
