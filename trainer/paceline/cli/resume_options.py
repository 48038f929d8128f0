"""Make `paceline run --resume RUN` continue with the options of that run."""

import argparse
import os
import shlex
from datetime import timedelta
from pathlib import Path

from paceline.base.manifest import arguments
from paceline.cli import script_options
from paceline.diagnosis.reports.sources.run_folders import MANIFEST, Run
from paceline.launch.local.run_options import OPTIONS, RunOptions
from paceline.training.checkpoint.storage.checkpoint_folder import FOLDER
from paceline_core.errors import SpecError


def given(options: argparse.Namespace) -> RunOptions:
    """Return the parsed options that describe the training."""
    every = options.checkpoint_every
    if isinstance(every, timedelta):
        every = f"{every.total_seconds():.0f}s"
    storage = options.storage
    return RunOptions.model_construct(
        file=options.file.name,
        workers=options.workers,
        strategy=options.strategy,
        collect_garbage_every=options.collect_garbage_every,
        checkpoint_every=None if every is None else str(every),
        stall_timeout=options.stall_timeout,
        keep_progress=options.keep_progress,
        storage=storage if storage is None or "://" in storage else os.path.abspath(storage),
        arguments=None if options.arguments == () else options.arguments,  # A bare `--` gives an empty list.
    )


def inherit(options: argparse.Namespace) -> list[str]:
    """Fill in the options of the earlier run that the command line leaves out, and return them. Raises SpecError.

    The arguments of a branch change the earlier ones, and those of a resume take their place.
    """
    run = options.branch[0] if options.branch else options.resume
    folder = _run_folder(run) if run else None
    if folder is None:
        return []
    earlier = RunOptions.read(folder)
    if options.branch and options.arguments and earlier.file == options.file.name:
        options.arguments = arguments.replaced([earlier.file, *(earlier.arguments or ())], options.arguments)[1:]
    missing = earlier.missing_from(given(options))
    vars(options).update(missing.model_dump(exclude={"file", "run_id"}, exclude_none=True))
    if missing.checkpoint_every is not None:
        options.checkpoint_every = script_options.interval(missing.checkpoint_every)
    if earlier.storage is not None and options.resume and not os.path.isdir(folder / FOLDER):
        if options.storage is None:
            cure = shlex.join(["--storage", earlier.storage])
            raise SpecError([f"{options.resume}: saved its checkpoints elsewhere; to continue there, add {cure}"])
        options.resume = f"{options.storage.rstrip('/')}/{Run(folder).training().metadata.name}"
    return missing.words()


def kept_run(resume: str | None) -> str | None:
    """Return the ID of the run to resume if its script has saved its own checkpoints under `keepProgress`."""
    folder = _run_folder(resume) if resume else None
    if folder is None or os.path.isdir(folder / FOLDER):
        return None
    earlier = RunOptions.read(folder)
    return earlier.run_id if earlier.storage is None else None


def _run_folder(resume: str) -> Path | None:
    """Return the run folder that `resume` refers to, or None if there is none with saved options.

    `resume` may be the run folder, its checkpoint folder or a single checkpoint.
    """
    path = Path(os.path.abspath(resume))
    folders = [path, *(each.parent for each in (path, path.parent) if each.name == FOLDER)]
    runs = (folder for folder in folders if os.path.isfile(folder / MANIFEST) and os.path.isfile(folder / OPTIONS))
    return next(runs, None) if os.path.isdir(path) else None
