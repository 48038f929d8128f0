"""`paceline submit --from RUN`: read the earlier run's description, and apply the options to it."""

import argparse
import tempfile
from pathlib import Path

from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable
from paceline.cli import script_options
from paceline.cli.report_sources import RunFinder
from paceline.client import Submission, records, repetition
from paceline.client.kubectl import Kubectl
from paceline.client.repetition import Changes
from paceline.diagnosis.reports import what_ran
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline_core.errors import SpecError
from paceline_core.story.description import Description

LONGEST = 2000  # Characters shown per line.


def earlier_run(options: argparse.Namespace, name: str) -> Description:
    """Return the description of a run in a cluster. Raises SpecError."""
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        kubectl = Kubectl(options.context, options.namespace)
        finder = RunFinder(kubectl, None, options.run_as_user, Path(folder), options.default_storage)
        found = finder.find(name)
        described = found.description() if isinstance(found, Run) else records.described(found)
    if described is None:
        raise SpecError([f"{name}: is a local run; submit its script, or repeat it with `paceline run`"])
    return described


def changes(options: argparse.Namespace) -> Changes:
    """Return the options that change an earlier run's manifest, or a base."""
    given = {name: getattr(options, name) for name in script_options.OPTIONS}
    given["env"] = dict(options.env or ())
    given["default_env"] = dict(options.default_env)
    return Changes(
        options.arguments, code=options.code, exclude=options.exclude or (), storage=options.storage, **given
    )


def submission(options: argparse.Namespace, described: Description) -> Submission:
    """Return the submission that repeats a run, and say what it runs. Raises SpecError."""
    if options.file is not None:
        raise SpecError([f"--from repeats a run's own command, so remove {options.file}; put more arguments after --"])
    repeated = repetition.submission(described, changes(options))
    lines = [f"repeating: {line}" for line in what_ran.lines(described)[:2]]
    if secrets := repetition.secrets_of(repeated.manifest):
        lines.append(f"it needs these Secrets again: {', '.join(secrets)}")
    spec = repeated.manifest["spec"]
    if (spec.get("checkpoint", {}).get("resume") == "Auto" or spec.get("results", {}).get("resume")) and not (
        options.fresh or options.branch
    ):
        lines.append("warning: like that run, this one resumes from what is stored under its name; --fresh starts over")
    for line in lines:
        standard_streams.say(printable(line, LONGEST))
    return repeated
