"""The `paceline` command. Exit codes: 0 succeeded, 1 training failed, 2 bad input, 130 interrupted."""

import argparse
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from paceline import __version__
from paceline.base import manifest
from paceline.base.files import private_writing
from paceline.base.manifest import scripts
from paceline.base.terminal import slow_work, standard_streams
from paceline.base.terminal.text import printable
from paceline.cli import cluster_options, observe_command, project_defaults, script_options
from paceline.cli.overview import OverviewParser
from paceline_core.diagnosis.script_progress import CONTINUES_RUN
from paceline_core.errors import SpecError
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import validation
from paceline_core.reporting import profiling

if TYPE_CHECKING:
    from paceline.cli.report_sources import RunFinder
    from paceline.client.kubectl import Kubectl
    from paceline.diagnosis.reports.sources.run_folders import Run

FAILED = 1
BAD_INPUT = 2
INTERRUPTED = 130
WRITE_HINT = "choose another folder with --run-dir"
CHECKED_STEPS = 200
PROFILE_TIMEOUT = 120
LONGEST = 2000  # Characters printed per message.
# The modules of each extra that a command may declare with `set_defaults(extra=...)`. These are only those without
# which nothing trains, so that an environment assembled by hand is not refused.
EXTRA_MODULES = {"trainer": ("torch", "numpy", "safetensors", "prometheus_client", "cryptography", "xxhash")}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    try:
        with standard_streams.ready():
            return _command(arguments)
    except standard_streams.OutputLost as error:
        if not error.closed:
            standard_streams.say(str(error))
        return FAILED


def _command(arguments: Sequence[str] | None) -> int:
    parser = _parser()
    if "_ARGCOMPLETE" in os.environ:  # The shell requests completions; `autocomplete` prints them and exits.
        import argcomplete

        argcomplete.autocomplete(parser)
    if not (sys.argv[1:] if arguments is None else arguments):
        parser.print_help()
        return 0
    options = parser.parse_args(arguments)
    try:
        if "extra" in options:
            _check_installed(options.extra)
        code: int = options.command(options)
    except SpecError as error:
        for problem in error.problems:
            standard_streams.say(printable(problem, LONGEST))
        return BAD_INPUT
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:  # The reader, such as `head`, closed the pipe.
        return FAILED
    return code


def _check_installed(extra: str) -> None:
    """Raise SpecError if a module of the extra is missing. Nothing is imported, because torch takes seconds."""
    for module in EXTRA_MODULES[extra]:
        if find_spec(module) is None:
            cure = f"pip install '/path/to/paceline[{extra}]'"
            raise SpecError([f"this command needs the extra `{extra}` ({module} is not installed): {cure}"])


def _parser() -> argparse.ArgumentParser:
    parser = OverviewParser(prog="paceline", description="Train one PyTorch model on many machines.")
    parser.add_argument("--version", action="version", version=f"paceline {__version__}")
    parser_class: type[argparse.ArgumentParser] = script_options.CommandParser
    commands = parser.add_subparsers(required=True, metavar="COMMAND", parser_class=parser_class)
    validate = commands.add_parser("validate", help="check manifests as a cluster would, without needing one")
    validate.add_argument("files", nargs="+", type=_given, metavar="FILE", help="YAML files; - reads standard input")
    validate.add_argument(
        "--local",
        action="store_true",
        help="check only what `paceline run` needs, as is done for a manifest without an image",
    )
    validate.set_defaults(command=_validate)
    observe_command.add_options(commands.add_parser("observe", help="diagnose a job that another launcher starts"))
    run = commands.add_parser("run", help="run a training on this machine")
    script_options.add_file(run, _given, "a script (.py) or a DistributedTraining in YAML; - reads standard input")
    run.add_argument("--replay", type=Path, metavar="RUN", help="folder of a run to reproduce exactly")
    run.add_argument(
        "--resume", metavar="RUN", help="resume from a run, with its options, or a checkpoint (a folder or URL)"
    )
    run.add_argument(
        "--slow",
        action="append",
        default=[],
        metavar="WORKER=AMOUNT",
        help=(
            "slow down a worker: worker-2=30ms adds 30 ms to each step, worker-2=10x multiplies its compute time; "
            "worker-2=data:30ms and send:30ms delay its data loading and sending"
        ),
    )
    run.add_argument(
        "--kill",
        action="append",
        default=[],
        metavar="NAME@TIME[+TIME]",
        help="kill a process: worker-1@45s+15s kills it 45 s after the first update and replaces it 15 s later",
    )
    run.add_argument("-o", "--output", choices=("text", "json"), default="text", help="text, or JSON lines")
    run.add_argument("--run-dir", type=Path, metavar="DIR", help="folder for the results (default: runs/NAME-TIME)")
    run.add_argument("--port", type=int, default=0, metavar="BASE", help="first port of the servers (default: any)")
    run.add_argument("--metrics-port", type=int, default=0, metavar="BASE", help="first port for metrics")
    run.add_argument("--storage", metavar="DIR|URL", help="save checkpoints in a folder or an object store")
    script_options.add_checkpoint_interval(run)
    script_options.add_run_policy(run)
    script_options.add(run, in_cluster=False)
    run.set_defaults(command=_run, extra="trainer")
    check = commands.add_parser("check-resume", help="test whether a script resumes exactly, by disturbing short runs")
    script_options.add_file(check, _given, "a script (.py) or a DistributedTraining in YAML")
    kept = "stop and resume an unmodified script or a command, as with runPolicy.keepProgress"
    check.add_argument("--keep-progress", action="store_true", default=None, help=kept)
    steps = f"stop each run after this many optimizer steps (default: {CHECKED_STEPS})"
    check.add_argument("--steps", type=script_options.count, default=CHECKED_STEPS, metavar="N", help=steps)
    script_options.add(check, in_cluster=False)
    check.set_defaults(command=_check_resume, extra="trainer", storage=None, checkpoint_every=None, stall_timeout=None)
    parser.set_defaults(submit_parser=cluster_options.add(commands, _given))
    doctor = commands.add_parser("doctor", help="check the GPUs, the driver and the collectives with short trainings")
    doctor.add_argument("--workers", type=int, metavar="N", help="worker processes (default: one per GPU, at least 2)")
    doctor.add_argument("--report", type=Path, metavar="FILE", help="write a file without secrets for a bug report")
    doctor.set_defaults(command=_doctor, extra="trainer")
    _add_views(commands)
    listed = commands._choices_actions  # noqa: SLF001 - argparse has no other list of the summaries
    parser.summaries = {action.dest: action.help or "" for action in listed}
    return parser


def _given(name: str) -> Path:
    """Return the path for a file argument; `-` means standard input."""
    return Path("/dev/stdin" if name == "-" else name)


def _add_views(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    selector = argparse.ArgumentParser(add_help=False)
    selector.add_argument(
        "training", nargs="?", metavar="RUN|NAME", help="a run folder, a training's name, or a run's ID"
    )
    selector.add_argument("-n", "--namespace", help="namespace of the training (default: from kubectl's context)")
    selector.add_argument("--context", metavar="NAME", help=cluster_options.CONTEXT_HELP)
    top = commands.add_parser("top", parents=[selector], help="show a training's progress and stragglers")
    top.add_argument("--once", action="store_true", help="print once (the default without a terminal)")
    top.add_argument("--sort", choices=("lag", "worker"), default="lag", help="order of the workers (default: lag)")
    top.add_argument("-o", "--output", choices=("text", "json"), default="text", help="text, or one JSON object")
    top.add_argument("--web", action="store_true", help="print the URL of the live page")
    top.set_defaults(command=_top)
    describe = commands.add_parser("describe", parents=[selector], help="print a training's incidents and their cost")
    describe.add_argument("-o", "--output", choices=("text", "json"), default="text", help="text, or one JSON object")
    cluster_options.add_volume_user(describe)
    describe.set_defaults(command=_describe)
    trace = commands.add_parser("trace", parents=[selector], help="export a timeline of all processes for Perfetto")
    trace.add_argument("-o", "--output", type=Path, metavar="FILE", help="output file; a .gz suffix compresses it")
    trace.set_defaults(command=_trace)
    stacks = commands.add_parser("stacks", parents=[selector], help="print the Python stacks of all workers")
    stacks.set_defaults(command=_stacks)
    _add_profile(commands.add_parser("profile", parents=[selector], help="record a worker's next steps for Perfetto"))
    report = commands.add_parser("report", help="write an HTML report of a run, or compare several runs")
    report.add_argument(
        "runs",
        nargs="*",
        metavar="RUN",
        help="a run folder (default: the newest in ./runs), a training's name, a run's ID, STORAGE/NAME or STORAGE/ID",
    )
    report.add_argument("-n", "--namespace", help="namespace of the training (default: from kubectl's context)")
    report.add_argument("--context", metavar="NAME", help=cluster_options.CONTEXT_HELP)
    report.add_argument(
        "-o",
        "--output",
        type=Path,
        metavar="FILE",
        help="output file (default: report.html or comparison.html beside the first run's results)",
    )
    cluster_options.add_volume_user(report)
    report.set_defaults(command=_report)
    explain = commands.add_parser("explain", help="estimate a run's throughput with other strategies")
    explain.add_argument("training", nargs="?", metavar="RUN", help="a run folder (default: the newest in ./runs)")
    explain.set_defaults(command=_explain)
    checkpoint = commands.add_parser("checkpoint", help="inspect and export checkpoints").add_subparsers(
        required=True, metavar="WHAT"
    )
    for name, help_text in (
        ("list", "list a run's checkpoints"),
        ("verify", "verify the checksum of every file"),
        ("show", "show a checkpoint's contents"),
        ("export", "export each model of a checkpoint as a safetensors file"),
    ):
        subcommand = checkpoint.add_parser(name, help=help_text)
        subcommand.add_argument("run", metavar="RUN", help="path or URL of a run, a checkpoint folder or a checkpoint")
        if name == "export":
            subcommand.add_argument("to", type=Path, metavar="FILE")
            subcommand.set_defaults(extra="trainer")
        subcommand.set_defaults(command=_checkpoint, what=name)
    completion = commands.add_parser("completion", help="print the shell completion script")
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
    completion.set_defaults(command=_completion)


def _add_profile(profile: argparse.ArgumentParser) -> None:
    profile.add_argument(
        "worker", nargs="?", default="worker-0", metavar="WORKER", help="a name or rank (default: worker-0)"
    )
    steps = f"optimizer steps to record, at most {profiling.MAX_STEPS} (default: {profiling.DEFAULT_STEPS})"
    profile.add_argument("--steps", type=script_options.count, default=profiling.DEFAULT_STEPS, metavar="N", help=steps)
    timeout = f"give up if the worker makes no step for this long (default: {PROFILE_TIMEOUT})"
    profile.add_argument(
        "--timeout", type=script_options.count, default=PROFILE_TIMEOUT, metavar="SECONDS", help=timeout
    )
    profile.add_argument("-o", "--output", type=Path, metavar="FILE", help="output file; a .gz suffix compresses it")
    profile.set_defaults(command=_profile)


def _validate(options: argparse.Namespace) -> int:
    problems = []
    for file in options.files:
        try:
            text = manifest.text(file)
            trainings = manifest.every(text, file)
            if not options.local:
                manifest.check_for_cluster(text, file)
                for warning in manifest.warnings(text, file):
                    standard_streams.say(printable(f"warning: {warning}", LONGEST))
            for training in trainings:
                print(printable(f"{file}: {training.metadata.name} is valid", LONGEST))
            if others := manifest.other_objects(text, file):
                print(printable(f"{file}: not checked: {', '.join(others)}", LONGEST))
        except SpecError as error:
            problems += error.problems
    if problems:
        raise SpecError(problems)
    return 0


def _run(options: argparse.Namespace) -> int:
    from paceline.cli import branch_options, resume_options, web
    from paceline.cli.checkpoint_command import as_spec_errors, checkpoint_of, root_of
    from paceline.launch.local.background_output import in_background
    from paceline.launch.local.display import JsonDisplay, TextDisplay
    from paceline.launch.local.planned_kills import PlannedKill
    from paceline.launch.local.preflight import Request, earlier_checkpoints, parse_slow
    from paceline.launch.local.run import run
    from paceline.training.checkpoint.storage.lookup import place_of

    if options.branch and (options.resume or options.replay):
        raise SpecError(["--branch starts a new run, so it cannot be combined with --resume or --replay"])
    kept_run = resume_options.kept_run(options.resume)
    if options.words:
        options.file = Path(scripts.program_of(options.words))
        if options.resume and options.keep_progress and not kept_run:
            raise SpecError([f"--resume {options.resume}: not the folder of a run with --keep-progress; name one"])
        own_files = ("storage", "replay") if kept_run else ("storage", "resume", "replay")
        if refused := next((name for name in own_files if getattr(options, name)), None):
            raise SpecError(
                [f"--{refused} does not apply to a command, which saves and loads its own files; remove it"]
            )
    if inherited := resume_options.inherit(options):
        standard_streams.say(
            printable(
                f"options of the {'earlier' if options.branch else 'resumed'} run: {shlex.join(inherited)}", LONGEST
            )
        )
    text = _with_options(_manifest_text(options), options)
    if options.branch:
        text = branch_options.in_local_manifest(text, options.file, *options.branch)
    elif kept_run:
        text = branch_options.as_resumed(text, options.file, options.resume)
    training = manifest.one(text, options.file)
    slow = parse_slow(options.slow)
    kills = tuple(map(PlannedKill.parse, options.kill))
    with as_spec_errors(), slow_work.announce("reading existing checkpoints", standard_streams.say):
        location = place_of(options.resume) if options.resume and not kept_run else None
        if location is None and options.replay is None:
            location = earlier_checkpoints(training)
        resume = location and checkpoint_of(location, reads=False)
    timeouts = _timeouts()
    folder = options.run_dir or new_folder(training.metadata.name)
    request = Request(
        options.file,
        text,
        training,
        folder,
        options.replay,
        resume,
        slow,
        kills,
        options.port,
        options.metrics_port,
        timeouts=timeouts,
        resume_root=root_of(location) if location and location != resume else None,
        options=resume_options.given(options),
        is_typed=bool(options.words),
    )
    if kept_run:
        request = replace(request, run_id=kept_run, continued=Path(options.resume), extra={CONTINUES_RUN: "1"})
    try:
        on_lost = lambda error: standard_streams.say(f"{error}; the run's files are in {printable(str(folder))}")  # noqa: E731
        with as_spec_errors(), in_background(on_lost):
            code = run(request, JsonDisplay() if options.output == "json" else TextDisplay())
    except SpecError:
        if options.run_dir is None:
            with suppress(OSError):
                folder.rmdir()  # It was created for this run and is still empty.
        raise
    web.end_local_page(folder)
    return code


def _check_resume(options: argparse.Namespace) -> int:
    from paceline.cli.resume_check.command import check_resume
    from paceline.launch.local.preflight import Request

    if options.words:
        options.file = Path(scripts.program_of(options.words))
    text = _with_options(_manifest_text(options), options)
    training = manifest.one(text, options.file)
    request = Request(options.file, text, training, Path(), timeouts=_timeouts(), is_typed=bool(options.words))
    return check_resume(request, options.steps)


def _manifest_text(options: argparse.Namespace) -> str:
    """Return the manifest that the options name, or generate one for their script. Call it once: it may be a pipe."""
    script = script_options.script_of(options)
    text = manifest.text(options.file) if script is None else scripts.to_yaml(script.manifest())
    # The run's copy must not hold them, as one may be a Secret.
    if others := manifest.other_objects(text, options.file):
        text = scripts.to_yaml(manifest.document(text, options.file))
        standard_streams.say(printable(f"{options.file}: ignored in a local run: {', '.join(others)}", LONGEST))
    return text


def _with_options(text: str, options: argparse.Namespace) -> str:
    """Return the manifest text with --storage, --checkpoint-every, --stall-timeout and --keep-progress applied."""
    to = options.storage
    saves = to is not None or options.checkpoint_every is not None
    if not saves and options.stall_timeout is None and options.keep_progress is None:
        return text
    if to is not None and to.startswith("pvc://"):
        raise SpecError([f"--storage {to}: a volume claim exists only in a cluster; give a folder or an object store"])
    document = manifest.document(text, options.file)
    if saves:
        scripts.add_checkpoints(
            document, to if to is None or "://" in to else os.path.abspath(to), options.checkpoint_every
        )
    scripts.set_run_policy(document, options.stall_timeout, options.keep_progress)
    validation.training(document)
    return scripts.to_yaml(document)


def _kubectl(options: argparse.Namespace) -> "Kubectl":
    """Return a `Kubectl` for the context and namespace that the options or the project's defaults select."""
    from paceline.client.kubectl import Kubectl

    defaults = project_defaults.read(options.submit_parser)
    return Kubectl(options.context or defaults.get("context"), defaults.get("namespace"))


def _timeouts() -> Timeouts:
    try:
        return Timeouts.from_environment(os.environ)
    except ValueError as error:
        raise SpecError([str(error)]) from None


def _doctor(options: argparse.Namespace) -> int:
    from paceline.cli.doctor.command import doctor

    return doctor(options.workers, options.report)


def _top(options: argparse.Namespace) -> int:
    from paceline.cli.top import Options, top
    from paceline.client.selection import find

    if options.web and (options.once or options.output != "text"):
        raise SpecError(["--web cannot be combined with --once or --output"])
    source = find(options.training, options.namespace, _kubectl(options), active_first=True)
    if options.web:
        from paceline.cli.web import web

        web(source)
    else:
        top(source, Options(options.once, options.output, by_lag=options.sort == "lag"))
    return 0


def _trace(options: argparse.Namespace) -> int:
    from paceline.cli.trace_command import trace
    from paceline.client.selection import find

    trace(find(options.training, options.namespace, _kubectl(options)), options.output)
    return 0


def _stacks(options: argparse.Namespace) -> int:
    from paceline.cli.stacks_command import print_stacks
    from paceline.client.selection import find

    print_stacks(find(options.training, options.namespace, _kubectl(options), active_first=True))
    return 0


def _profile(options: argparse.Namespace) -> int:
    from paceline.cli.profile_command import profile
    from paceline.client.selection import find

    source = find(options.training, options.namespace, _kubectl(options), active_first=True)
    profile(source, options.worker, options.steps, options.timeout, options.output)
    return 0


def _report(options: argparse.Namespace) -> int:
    from paceline.cli.comparison_command import compare
    from paceline.cli.report_command import report

    finder = _run_finder(options, has_name=bool(options.runs))
    runs = [finder.run(name) for name in options.runs] or [_run_of()]
    if len(runs) > 1:
        compare(runs, options.output)
    else:
        report(runs[0], options.output)
    return 0


def _describe(options: argparse.Namespace) -> int:
    from paceline.cli.describe_command import describe

    describe(_run_finder(options, has_name=options.training is not None), options.training, options.output)
    return 0


def _run_finder(options: argparse.Namespace, has_name: bool) -> "RunFinder":
    from paceline.cli.report_sources import RunFinder

    if options.namespace is not None and not has_name:
        raise SpecError([f"-n {options.namespace}: also give the name of a training in that namespace"])
    storage = project_defaults.read(options.submit_parser).get("storage")
    return RunFinder(_kubectl(options), options.namespace, options.run_as_user, storage=storage)


def _explain(options: argparse.Namespace) -> int:
    from paceline.cli.explain_command import explain

    for line in explain(_run_of(options.training)):
        print(printable(line, LONGEST))
    return 0


def _run_of(name: str | None = None) -> "Run":
    """Return the named run, or the newest one. Raises SpecError."""
    from paceline.diagnosis.reports.sources import run_folders

    run = run_folders.newest() if name is None else run_folders.at(name)
    if run is None:
        raise SpecError([f"{name}: is not a run folder (there is no {run_folders.MANIFEST} in it)"])
    return run


def _checkpoint(options: argparse.Namespace) -> int:
    from paceline.cli import checkpoint_command as command
    from paceline.training.checkpoint.storage.lookup import place_of

    with command.as_spec_errors():
        location = place_of(options.run)
        if options.what == "export":
            return command.export(location, options.to)
        return {"list": command.show_all, "verify": command.verify, "show": command.show}[options.what](location)


def _completion(options: argparse.Namespace) -> int:
    import argcomplete

    print(argcomplete.shellcode(["paceline"], shell=options.shell))
    return 0


def new_folder(name: str) -> Path:
    """Create a unique run folder, even if other runs start at the same time. Raises SpecError."""
    first = Path("runs", f"{name}-{datetime.now():%Y%m%d-%H%M%S}")
    folder = first
    number = 1
    while True:
        try:
            first.parent.mkdir(exist_ok=True)
            folder.mkdir(mode=private_writing.FOLDER)
            return folder
        except OSError as error:
            if not isinstance(error, FileExistsError) or not first.parent.is_dir():
                raise SpecError([f"{first.parent}: cannot be written: {error.strerror}; {WRITE_HINT}"]) from None
            number += 1
            folder = first.with_name(f"{first.name}-{number}")
