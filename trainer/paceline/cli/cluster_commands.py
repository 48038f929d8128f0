"""The commands that manage trainings in a cluster: submit, list, logs, download, suspend, resume and delete."""

import argparse
import dataclasses
import shlex
import sys
import time

from paceline.base.manifest import scripts
from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import own_command, printable
from paceline.cli import (
    branch_options,
    download_command,
    follow,
    list_command,
    logs_command,
    repeat_options,
    script_options,
)
from paceline.client import Client, Submission, TrainingInfo, base_manifests, code_upload, pod_settings, selection
from paceline.client.kubectl import Kubectl
from paceline_core.diagnosis.attempt_progress import Unsaved
from paceline_core.diagnosis.ledger import Ledger
from paceline_core.errors import SpecError
from paceline_core.manifest.launcher import Launcher
from paceline_core.reporting import timestamps
from paceline_core.story import events, wording

LONGEST = 2000  # Characters shown per line.
download = download_command.download
logs = logs_command.logs
list_runs = list_command.list_runs


def submit(options: argparse.Namespace) -> int:
    """Submit a script, a command or a manifest."""
    submission = _submission(options)
    if options.dry_run or options.list_files:
        return _preview(submission, options)
    client = Client(options.namespace or submission.manifest["metadata"].get("namespace"), options.context)
    replace = bool(options.replace)
    name = client.submit(submission, code_store=options.code_store, replace=replace, fresh=bool(options.fresh))
    code = f", with {submission.code}" if submission.code else ""
    run = f"; its run ID is {client.get(name).id}"
    print(printable(f"submitted {name} to namespace {client.namespace}{code}{run}", LONGEST), flush=True)
    if options.follow:
        return follow.follow(client, name, fetches_results=True)
    print(f"follow it with: {follow.command(client, 'logs', name)} --follow")
    return 0


def suspend(options: argparse.Namespace) -> int:
    """Suspend a training."""
    client = Client(options.namespace, options.context)
    training = client.get(options.name)  # A suspended training has no unsaved work any more.
    client.suspend(options.name)
    policy = training.resource["spec"].get("checkpoint") or {}
    saves = "checkpoint" in training.status if policy.get("optional") else policy
    latest = (events.ledger_of_status(training.status) or Ledger(0.0)).latest
    is_command = training.resource["spec"]["workers"].get("launcher") == Launcher.COMMAND
    if is_command or (latest is not None and latest.id):  # Its script may save by itself.
        loss = _unsaved(training)
    else:
        loss = "" if saves else "; without checkpoints, it will resume from step 0"
    print(f"suspended {options.name}{loss}")
    return 0


def _unsaved(training: TrainingInfo) -> str:
    """Return a clause about the work that a script loses if it is stopped now, or "" if that is not known."""
    unsaved = training.status.get("unsaved")
    if unsaved is None:
        return ""
    work = Unsaved(
        steps=unsaved["steps"],
        seconds=max(0.0, time.time() - timestamps.seconds_or_zero(unsaved["since"])),
        last_save=unsaved.get("lastSave"),
        is_on_pod_disk=unsaved.get("onPodDisk", False),
    )
    fate = "That work is lost unless the script saves as it stops, as runPolicy.keepProgress would have it do"
    if training.resource["spec"].get("runPolicy", {}).get("keepProgress"):
        fate = "With runPolicy.keepProgress, the script first tries to save that work"
    return f"; at its last report, {wording.unsaved(work)}. {fate}"


def resume(options: argparse.Namespace) -> int:
    """Resume a training."""
    client = Client(options.namespace, options.context)
    before = client.get(options.name)
    client.resume(options.name)
    if before.phase == "Suspended" and not before.resource["spec"].get("runPolicy", {}).get("suspend"):
        print(printable(f"{options.name} is held by its queue, so nothing has changed: {before.message}", LONGEST))
    else:
        print(f"resumed {options.name}")
    return 0


def delete(options: argparse.Namespace) -> int:
    """Delete the named trainings, or those with some labels. If a name is wrong, none is deleted."""
    if bool(options.names) == bool(options.label):
        raise SpecError(["give either the names of the trainings to delete, or --label NAME=VALUE"])
    client = Client(options.namespace, options.context)
    kubectl = Kubectl(options.context)
    names = [
        client.get(selection.name_or_address(each, kubectl, options.namespace, None)).name for each in options.names
    ]
    if options.label:
        labeled = ((each.name, each.resource["metadata"].get("labels") or {}) for each in client.list())
        names = [name for name, labels in labeled if labels.items() >= set(options.label)]
        if not names:
            _say(f"no training in namespace {client.namespace} has that label")
    for name in dict.fromkeys(names):
        client.delete(name)
        print(f"deleted {name}", flush=True)
    return 0


def _submission(options: argparse.Namespace) -> Submission:
    if options.resume and options.fresh:
        raise SpecError(["--resume continues from the checkpoints that --fresh deletes; remove one of the two options"])
    if options.branch and (options.resume or options.resume_from):
        raise SpecError(["--branch starts a new run, so it cannot be combined with --resume or --resume-from"])
    origin = repeat_options.earlier_run(options, options.branch[0]) if options.branch else None
    earlier = repeat_options.earlier_run(options, options.from_run) if options.from_run else origin
    script = None if earlier else script_options.script_of(options)
    if earlier:
        submission = repeat_options.submission(options, earlier)
    elif script is None and options.base:
        raise SpecError([f"--base applies to a script or a command; put its fields into {options.file}"])
    elif script is None:
        submission = Submission.of_manifest(options.file, options.code, options.exclude or ())
    elif isinstance(script, scripts.Command):
        submission = Submission.of_command(script, options.code, options.exclude or ())
    else:
        submission = Submission.of_script(script, options.code, options.exclude or ())
    if options.base:
        submission = base_manifests.with_base(submission, options.base, repeat_options.changes(options))
    if options.follow:
        submission = submission.with_held_results()
    submission = dataclasses.replace(submission, command=_command_line(options)).with_options(
        options.name,
        options.image,
        options.queue,
        options.priority,
        labels=dict(options.label or ()),
        secrets=options.secret or (),
        volumes=options.volume or (),
        service_account=options.service_account,
        storage=options.storage,
        checkpoint_every=options.checkpoint_every,
        resume=bool(options.resume),
        exclude_results=options.exclude_results or (),
        set_volume_group=options.set_volume_group,
        take_over=options.take_over,
        shared_dirs=options.shared_dir or (),
        resume_from=options.resume_from,
        run_as_user=options.run_as_user,
        stall_timeout=options.stall_timeout,
        keep_progress=options.keep_progress,
        store_logs=options.store_logs,
        keep_failed_pods=options.keep_failed_pods,
        discard_results=bool(options.discard_results),
    )
    return branch_options.in_submission(submission, origin, options.branch[1], options.name) if origin else submission


def _command_line(options: argparse.Namespace) -> str:
    """Return the command line to quote in messages, unless it sets environment variables, which may hold secrets."""
    return f"{own_command()} {'submit ...' if options.env else shlex.join(sys.argv[1:])}"


def _preview(submission: Submission, options: argparse.Namespace) -> int:
    """Print the files or the manifest that would be submitted, and return the exit code."""
    code = submission.code
    if options.follow:
        flag = "--dry-run" if options.dry_run else "--list-files"
        raise SpecError([f"{flag} starts nothing to follow; remove one of the two options"])
    if options.resume_from and options.dry_run:
        _say("warning: a manifest resumes the newest training; pass --resume-from again when you submit it")
    if options.list_files and code is None:
        raise SpecError(["--list-files has nothing to list, because a manifest sends no files without --code"])
    if options.code_store is not None:
        pod_settings.check_storage_url(options.code_store, "--code-store")
    if code is not None and options.list_files:
        print(*(printable(name, LONGEST) for name in code.sizes), sep="\n")
        _say(f"would send {code}")
    elif code is not None:
        with code_upload.packed(code, has_store=bool(options.code_store or submission.storage)):
            _say(f"would send {code}; pass that folder as --code when you submit this manifest")
    elif submission.repeated and submission.repeated.code_address:
        _say(f"would run the code in {submission.repeated.code_address}, which this manifest does not include")
    for warning in submission.warnings():
        _say(warning)
    if submission.private_variables and not options.list_files:
        _say(
            "warning: this manifest holds the values of --env, which the `view` role can read; use --secret for tokens"
        )
    if not options.list_files:
        print(scripts.to_yaml(submission.manifest), end="")
    return 0


def _say(text: str) -> None:
    standard_streams.say(printable(text, LONGEST))
