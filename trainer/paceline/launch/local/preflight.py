"""The request for a local run, and the checks that are made before it starts."""

import os
import re
import secrets
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path

from paceline.base import manifest
from paceline.base.files import bounded_reading
from paceline.base.manifest.redaction import masked
from paceline.diagnosis.reports.sources.run_folders import MANIFEST, Run
from paceline.launch.local.planned_kills import PlannedKill
from paceline.launch.local.run_options import SAVES, RunOptions
from paceline.training.backends.parameter_server.server.sequencer import read_arrivals
from paceline.training.checkpoint.storage import folder_probe, lookup
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.checkpoint.storage.location import CheckpointLocation, step_of
from paceline_core import modes
from paceline_core.errors import PacelineError, ReplayError, SpecError, UsageError
from paceline_core.lifecycle.launch import Role, replicas
from paceline_core.lifecycle.slowdown import Slowdown
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest.checkpoint_policy import Resume
from paceline_core.manifest.launcher import COMMAND
from paceline_core.manifest.pod_template import TRAINER_CONTAINER, Container, expanded
from paceline_core.manifest.secret_values import HIDDEN
from paceline_core.spec import DistributedTraining, TrainingSpec

ARRIVALS = "arrivals-ps-0.csv"
PYTHON_OPTION = re.compile(r"-[a-zA-Z]*?([cmWX])(.*)")  # An option whose value is attached or in the next argument.
FIRST_ENTRIES = 10_000  # Arrival log entries to check before starting; the server reads the rest.


@dataclass(frozen=True)
class Request:
    """The inputs of one `paceline run`."""

    file: Path
    written: str  # The file's text.
    training: DistributedTraining
    folder: Path
    replay: Path | None = None
    resume: CheckpointLocation | None = None  # The checkpoint to resume from.
    slow: dict[int, str] = field(default_factory=dict)  # worker -> slowdown
    kills: tuple[PlannedKill, ...] = ()
    port: int = 0  # First port for the servers; 0 means any.
    metrics_port: int = 0  # First port for metrics; 0 means any.
    needs_dry_runs: bool = False  # The script needs one dry-run batch in each epoch that a resume skips.
    timeouts: Timeouts = field(default_factory=Timeouts)
    extra: Mapping[str, str] = field(default_factory=dict)  # More variables for every process.
    continued: Path | None = None  # The folder of the run with `keepProgress` that this one continues.
    run_id: str = field(default_factory=lambda: secrets.token_hex(16))
    resume_root: CheckpointLocation | None = None  # Where `resume` is the newest, unless the user named that one.
    options: RunOptions = field(default_factory=RunOptions)
    is_typed: bool = False  # The command comes from the command line, and not from a manifest.

    @property
    def search_path(self) -> str:
        """Return the workers' PATH. In a manifest, `python` means this interpreter; in a typed command, the shell's."""
        paths = [str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)]
        return os.pathsep.join(reversed(paths) if self.is_typed else paths)

    @property
    def saves_folder(self) -> Path:
        """Return the folder of the saves that `runPolicy.keepProgress` makes."""
        return ((self.continued or self.folder) / SAVES).resolve() / self.run_id

    @property
    def container(self) -> Container:
        """Return the container whose command each worker runs."""
        containers = self.training.spec.workers.template.spec.containers
        return next(c for c in containers if c.name == TRAINER_CONTAINER)

    @property
    def resumed_step(self) -> int | None:
        """Return the step of the checkpoint to resume from, if any. Raises CheckpointDamaged."""
        saved = self.resume.manifest() if self.resume else None
        return saved.step if saved else None

    @property
    def command(self) -> list[str]:
        """Return the program and its arguments, with the manifest's variables expanded."""
        return self.command_of({})

    def command_of(self, own: Mapping[str, str]) -> list[str]:
        """Return one worker's command, expanded with its variables (`own`, such as RANK) and those of the manifest."""
        inherited = {name: os.environ[name] for name in self.unknown_variables if name in os.environ}
        variables = {**own, **inherited, **self.variables_of(own)}
        return [expanded(text, variables) for text in (*self.container.command, *self.container.args)]

    @property
    def variables(self) -> dict[str, str]:
        """Return the environment variables that the manifest sets for workers, except those that use `valueFrom`."""
        return self.variables_of({})

    def variables_of(self, own: Mapping[str, str]) -> dict[str, str]:
        """Return the manifest's environment variables, expanded with one worker's variables (`own`, such as RANK)."""
        values: dict[str, str] = {}
        for variable in self.container.env:
            if variable.name not in self.unknown_variables:
                values[variable.name] = expanded(variable.value, {**own, **values})
        return values

    @property
    def unknown_variables(self) -> list[str]:
        """Return the names of the variables that use `valueFrom`, which only a cluster can resolve."""
        return [v.name for v in self.container.env if "valueFrom" in (v.model_extra or {})]

    @property
    def folders(self) -> list[Path]:
        """Return the candidate working directories, relative to the current directory and then to the manifest."""
        bases = [Path(), self.file.parent] if self.file.is_file() else [Path()]
        return [base.joinpath(self.container.working_dir or ".").resolve() for base in bases]

    @property
    def working_folder(self) -> Path:
        """Return the first candidate directory in which the workers' command is found, or else the first one."""
        return next((f for f in self.folders if not _command_problems(self, f)), self.folders[0])


def check(request: Request) -> None:
    """Raise SpecError listing every problem that prevents the training from starting."""
    spec = request.training.spec
    problems = []
    if spec.run_policy.suspend:
        problems.append("spec.runPolicy.suspend: the training is suspended; set it to false to run it")
    problems += [
        f"env: the value of {name} was redacted from this copy of the manifest: set it, or run the original"
        for name, value in request.variables.items()
        if value == HIDDEN
    ]
    folder, *others = request.folders
    if request.working_folder == folder:
        elsewhere = [f", nor next to the manifest in {other}" for other in others if other != folder]
        problems += [problem + "".join(elsewhere) for problem in _command_problems(request, folder)]
    if spec.runs_command:
        given = {"--slow": request.slow, "--resume": request.resume, "--replay": request.replay}
        problems += [f"{flag} does not apply with {COMMAND}; remove it" for flag in given if given[flag]]
    for worker in request.slow:
        if worker >= spec.world_size:
            problems.append(f"--slow worker-{worker}: there are only {spec.world_size} workers, from worker-0")
    names = [f"{role}-{ordinal}" for role, ordinal in replicas(spec)]
    problems += [
        f"--kill {kill.replica}: there is no such process, only {', '.join(names)}"
        for kill in request.kills
        if kill.replica not in names
    ]
    if request.replay is not None:
        problems += _replay_problems(request, request.replay)
    problems += _checkpoint_problems(request)
    if problems:
        raise SpecError([text if request.is_typed else f"{request.file}: {text}" for text in problems])


def cluster_only(request: Request) -> list[str]:
    """Return the fields that are set but have no effect in a local run."""
    spec = request.training.spec
    ignored = []
    policy = spec.run_policy.model_fields_set
    for name, field_name in (
        *([] if spec.checkpoint or spec.replaces_alone or spec.ring else [("backoff_limit", "backoffLimit")]),
        ("ttl_seconds_after_finished", "ttlSecondsAfterFinished"),
        ("clean_pod_policy", "cleanPodPolicy"),
        ("managed_by", "managedBy"),
        ("max_avoided_nodes", "maxAvoidedNodes"),
        ("protect_from_autoscalers", "protectFromAutoscalers"),
    ):
        if name in policy:
            ignored.append(f"spec.runPolicy.{field_name}")
    if "metrics_port" in spec.observability.model_fields_set:
        ignored.append("spec.observability.metricsPort")
    if spec.gang is not None:
        ignored.append("spec.gang")
    if spec.results is not None:
        ignored.append("spec.results")
    if spec.record is not None:
        ignored.append("spec.record")
    if spec.workers.replace_stragglers is not None:
        ignored.append("spec.workers.replaceStragglers")
    servers = spec.all_reduce if spec.ring else spec.server
    if servers is not None and servers.template is not None:
        ignored.append(f"spec.{spec.member}.template")
    if len(spec.workers.template.spec.containers) > 1:
        ignored.append("additional containers in spec.workers.template")
    if request.unknown_variables:
        ignored.append(f"valueFrom of the variables {', '.join(request.unknown_variables)}")
    return ignored


def earlier_checkpoints(training: DistributedTraining) -> CheckpointLocation | None:
    """Return the checkpoint location to resume from automatically, or None if the training starts from scratch."""
    policy = training.spec.checkpoint
    if policy is None or policy.to is None or policy.resume is not Resume.AUTO:
        return None
    location = lookup.place_of(policy.to).inside(training.metadata.name)
    return location if location.complete() else None


def parse_slow(texts: Sequence[str]) -> dict[int, str]:
    """Parse `--slow` values such as `worker-2=30ms`. Raises SpecError."""
    slow = {}
    for text in texts:
        name, _, amount = text.partition("=")
        number = name.removeprefix(f"{Role.WORKER}-")
        if name == number or not number.isdigit():
            raise SpecError([f"--slow {text}: expected a worker and a slowdown, as in worker-2=30ms"])
        try:
            Slowdown.parse(amount)
        except ValueError as error:
            raise SpecError([f"--slow {text}: {error}"]) from None
        slow[int(number)] = amount
    return slow


def _command_problems(request: Request, folder: Path) -> list[str]:
    where = "the command" if request.is_typed else "spec.workers.template.spec.containers: trainer"
    command = request.command
    if not folder.is_dir():
        return [f"{where}: workingDir {folder} does not exist"]
    problem = _program_problem(command[0], folder, request.variables.get("PATH", request.search_path))
    if problem is not None:
        return [f"{where}: {problem}"]
    if not Path(command[0]).name.startswith("python"):
        return []
    module, script = _run_by_python(command[1:])
    # A command that starts its own ranks may use another Python, with other modules.
    if module is not None and not request.training.spec.runs_command and not _has_module(module, folder):
        return [f"{where}: there is no module {module!r}"]
    if script is not None and not (folder / script).exists():  # Python can also run a directory.
        return [f"{where}: there is no script {script!r} in {folder}"]
    return []


def _run_by_python(arguments: Sequence[str]) -> tuple[str | None, str | None]:
    """Return the (module, script) that Python's arguments select. Both are None for `-c`."""
    rest = list(arguments)
    while rest and rest[0].startswith("-"):
        if match := PYTHON_OPTION.fullmatch(rest.pop(0)):
            value = match[2] or (rest.pop(0) if rest else None)
            if match[1] in "cm":
                return value if match[1] == "m" else None, None
    return None, rest[0] if rest else None


def _without_secrets(written: str, path: Path) -> TrainingSpec:
    """Return the spec with secrets masked, as in a run folder's copy of the manifest. Raises SpecError."""
    manifest.one(written, path)  # Parse the original first, so that errors refer to its own lines.
    return manifest.one(masked(written), path).spec


def _program_problem(name: str, folder: Path, path: str) -> str | None:
    """Return why a program is missing or not executable, or None. The search follows `execvpe`."""
    candidates = [folder / name] if "/" in name else [folder / directory / name for directory in path.split(os.pathsep)]
    # Unlike Path's methods, os.access raises no error for a folder that the user may not enter.
    if any(os.access(p, os.X_OK) and p.is_file() for p in candidates):
        return None
    existing = next((p for p in candidates if os.access(p, os.F_OK)), None)
    if existing is None:
        hint = f" on PATH; for the one in the working directory, use './{name}'" if (folder / name).is_file() else ""
        return f"there is no program {name!r}{hint}"
    if existing.is_dir():
        return f"{name!r} is a folder"
    return f"{name!r} is not executable: chmod +x it, or put its interpreter first, as in [sh, {name}]"


def _has_module(name: str, folder: Path) -> bool:
    """Return True if `python -m name` would find the module. Nothing is imported."""
    path: list[str] | None = [str(folder), *sys.path]
    for part in name.split("."):
        spec = PathFinder.find_spec(part, path)
        if spec is None:
            return False
        path = list(spec.submodule_search_locations or [])
    return True


def _checkpoint_problems(request: Request) -> list[str]:
    spec = request.training.spec
    problems = []
    if request.resume is not None and request.replay is not None:
        problems.append("--resume cannot be combined with --replay, which reproduces a run from its beginning")
    if spec.checkpoint is not None and spec.checkpoint.to is not None:
        location = lookup.place_of(spec.checkpoint.to).inside(request.training.metadata.name)
        problems += _location_problems(location, own=request.resume is not None) or _newer_problems(location, request)
    return problems


def _newer_problems(location: CheckpointLocation, request: Request) -> list[str]:
    """Return a problem if the save location has a checkpoint newer than the one to resume from.

    That checkpoint would take precedence over the ones that this run saves.
    """
    step = request.resumed_step
    if step is None:
        return []
    try:
        is_newer = any(step_of(checkpoint.name) > step for checkpoint in location.complete())
        saved = lookup.newest(location) if is_newer else None
    except (OSError, PacelineError) as error:
        return [f"spec.checkpoint.to: {error}"]
    if saved is None or saved[1].step <= step:
        return []
    return [
        f"spec.checkpoint.to: {saved[0]} is newer than step {step}, which --resume starts from, and would take "
        "precedence over this run's checkpoints: move it away, or choose another folder"
    ]


def _location_problems(location: CheckpointLocation, own: bool) -> list[str]:
    """Return the problems that prevent saving to `location`. `own` means that its checkpoints are this run's."""
    if isinstance(location, Folder):
        existing = next(path for path in (location.path, *location.path.parents) if os.path.exists(path))
        if not (own or os.path.isdir(existing)):
            return [f"spec.checkpoint.to: {existing} is not a folder"]
    try:
        location.check_usable()
        checkpoints = () if own else location.complete()
    except OSError as error:
        return [f"spec.checkpoint.to: {location} cannot be read: {error.strerror}"]
    except PacelineError as error:
        return [f"spec.checkpoint.to: {error}"]
    if checkpoints:
        return [
            f"spec.checkpoint.to: {location} has checkpoints of another run: resume from them (--resume {location}, "
            "or spec.checkpoint.resume: Auto), or choose another folder"
        ]
    try:
        if not own:
            folder_probe.check_writable(location, "paceline")
    except UsageError as error:
        return [str(error)]
    return []


def _replay_problems(request: Request, run: Path) -> list[str]:
    spec = request.training.spec
    if not spec.knobs.order_matters:
        names = modes.either(lambda mode: mode.knobs.order_matters)
        return [f"--replay: only {names} runs need it; the others give the same weights each time"]
    if not (run / ARRIVALS).is_file() or not (run / MANIFEST).is_file():
        return [f"--replay {run}: is not a run folder (it has no {ARRIVALS} or no {MANIFEST})"]
    recorded = manifest.decoded(bounded_reading.whole(run, MANIFEST, manifest.MAX_BYTES) or b"", run / MANIFEST)
    if _without_secrets(recorded, run / MANIFEST) != _without_secrets(request.written, request.file):
        return [f"--replay {run}: used a different spec (compare {run / MANIFEST})"]
    result = Run(run).result()
    if result is None or result.result != "Succeeded":
        return [f"--replay {run}: did not succeed, and only a complete run can be replayed"]
    if result.resumed_from is not None:
        return [f"--replay {run}: resumed from {result.resumed_from}, and only a complete run can be replayed"]
    try:
        first_version = next((entry.version for entry in read_arrivals(run / ARRIVALS, FIRST_ENTRIES)), 0)
    except ReplayError as error:
        return [f"--replay {run}: {error}"]
    if first_version:
        return [f"--replay {run}: restarted from a checkpoint, and only an uninterrupted run can be replayed"]
    return []
