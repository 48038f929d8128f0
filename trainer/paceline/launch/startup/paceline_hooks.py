"""Hooks that run in a worker's Python before the script. They import Paceline only when the script needs it.

The garbage collector is paused while torch is imported, and the imported objects are frozen, so they are never scanned
again, even at exit. A process that only imports torch takes 1.2 s instead of 1.8 s (medians of 3, 2 CPUs). In a
tested release of torch, the compiler is loaded only if the script uses it. A newer release gets a warning.

In a ring, the hooks let a torch.distributed script run unchanged: torch's env:// rendezvous uses the coordinator's
authenticated store instead of an open port, and the script's steps are measured. A launcher such as torchrun is
replaced with one that starts no further processes.

In every topology, torchmetrics is watched where it combines the workers' states.

Under `paceline observe` and the launcher Command, none of that applies, and the hooks only start the measuring. Under
the latter, they also let torchrun's ranks use the whole grace period, and have Trainer's ranks train together on
CPUs.

In a local run, they keep torch's stores on the loopback interface under either launcher.

With `runPolicy.keepProgress`, they start `paceline.keep_progress` under either launcher.
sitecustomize.py imports this module in CPython 3.9 and newer.
"""

from __future__ import annotations

import atexit
import gc
import importlib.util
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial, wraps
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl

import paceline_probe_file  # type: ignore[import-not-found]  # It is next to this file.
import paceline_runtime  # type: ignore[import-not-found]  # It is next to this file.

if TYPE_CHECKING:
    Run = Callable[[ModuleType], None]
    Hook = Callable[[Run, ModuleType], None]  # It must execute the module, by calling the function that it gets.

TORCH = "torch"
DDP = "torch.nn.parallel.distributed"  # torch imports this itself, after its rendezvous module.
PIPELINE = "torch.distributed.pipelining"
STAGE = "torch.distributed.pipelining.stage:_PipelineStageBase"
NO_STAGES = "pipeline stages are not recognized, and a stage with more work may be reported as a straggler"
ROOT = os.path.abspath(os.path.join(__file__, *[os.pardir] * 4))  # The folder that holds Paceline's packages.
PACKAGES = ("paceline", "paceline_core")
WARNED = "PACELINE_WARNED_OF_TORCH"  # A worker's children, such as its loaders, inherit it.
KEEP_PROGRESS = "PACELINE_KEEP_PROGRESS"
TRANSFORMERS = "transformers.trainer"
LIGHTNING = ("lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")
ELASTIC = "torch.distributed.elastic.multiprocessing.api"
USE_CPU = "ACCELERATE_USE_CPU"
# The start of a Python command line that runs a launcher, as a script or as a module. Words end with NUL.
LAUNCHER = re.compile(
    r"(?:-[XW]\0[^\0]*\0|-[^cm\0][^\0]*\0)*"
    r"(?:(?:[^\0]*/)?(torchrun|accelerate\0launch|accelerate-launch)"
    r"|-m\0?(torch\.distributed\.(?:run|launch)|accelerate\.commands\.(?:launch|accelerate_cli\0launch)))\0"
)


class _Finder(MetaPathFinder):
    """A finder that locates the given modules normally and wraps the execution of each in its own hook."""

    def __init__(self, ways: dict[str, Hook]) -> None:
        self._ways = ways

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in self._ways else None
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module = partial(self._execute, name, spec.loader.exec_module)  # type: ignore[method-assign]
        return spec

    def _execute(self, name: str, run: Run, module: ModuleType) -> None:
        """Execute a module through its hook, and remove the hook.

        Removing it in `find_spec` would be too early, because libraries call that to check for torch without importing
        it.
        """
        hook = self._ways.pop(name, None)
        if not self._ways and self in sys.meta_path:
            sys.meta_path.remove(self)
        (run if hook is None else partial(hook, run))(module)


class _LibraryFinder(_Finder):
    """A `_Finder` for optional libraries, which the script may never import.

    It is separate so that the finder for torch can leave `sys.meta_path` as soon as torch is imported.
    """


class _OwnPackages(MetaPathFinder):
    """An import finder for the Paceline packages that this file belongs to.

    It ignores the other packages in ROOT, which may be built for another Python.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        del path
        return PathFinder.find_spec(name, [ROOT], target) if name in PACKAGES else None


class _OwnNvml(MetaPathFinder):
    """A finder of the pynvml that is installed with this Paceline, under the probe's private name for it."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        del path, target
        file = os.path.join(ROOT, "pynvml.py")
        if name == paceline_runtime.PRIVATE_NVML and os.path.isfile(file):
            return importlib.util.spec_from_file_location(name, file)
        return None


class _CpuDefault(MetaPathFinder):
    """A watcher of imports that sets ACCELERATE_USE_CPU on a machine without an accelerator.

    Without it, Accelerate and Trainer ignore the other workers there. If a script `may_distribute`, it is left alone
    once it imports Paceline, because it may call paceline.distribute() and rely on that.
    """

    def __init__(self, may_distribute: bool) -> None:
        self._may_distribute = may_distribute
        self._has_set = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name == "accelerate.state" and USE_CPU not in os.environ and self._applies():
            accelerator = getattr(importlib.import_module(TORCH), "accelerator", None)  # It is new in torch 2.6.
            if accelerator and (not accelerator.device_count() or accelerator.current_accelerator().type == "mps"):
                os.environ[USE_CPU] = "true"
                self._has_set = True
                return _Finder({name: _allowing_deepspeed}).find_spec(name, path, target)
        elif name == "paceline" and self._may_distribute and self._has_set and not _joining:
            self._has_set = False
            os.environ.pop(USE_CPU, None)
        return None

    def _applies(self) -> bool:
        if self._may_distribute:
            return "paceline" not in sys.modules
        return "LOCAL_RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1"  # A launcher has started it.


def _allowing_deepspeed(run: Run, module: ModuleType) -> None:
    """Wrap the import of `accelerate.state`, which ignores a script's DeepSpeed while ACCELERATE_USE_CPU is set."""
    run(module)
    original_init = module.AcceleratorState.__init__

    @wraps(original_init)
    def init(*arguments: Any, **keywords: Any) -> None:
        if os.environ.get("ACCELERATE_USE_DEEPSPEED", "").lower() == "true":
            os.environ.pop(USE_CPU, None)
        original_init(*arguments, **keywords)

    module.AcceleratorState.__init__ = init


def _without_collecting(run: Run, module: ModuleType) -> None:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        run(module)
        _adapt_to_version(str(getattr(module, "__version__", "")))
        gc.freeze()
    finally:
        if was_enabled:
            gc.enable()


def _adapt_to_version(version: str) -> None:
    """Defer the import of torch's compiler if this torch version is tested.

    If the version is newer than the tested ones, print a warning on worker 0.
    """
    # The file is loaded by its path, because this Python may have another Paceline, or none.
    spec: Any = importlib.util.spec_from_file_location("versions", os.path.join(ROOT, "paceline_core", "versions.py"))
    versions = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(versions)
    is_first = os.environ.get("PACELINE_ORDINAL") == "0"
    if versions.is_tested(version):
        paceline_deferred_compiler.defer()
    elif versions.is_newer_than_tested(version) and is_first and WARNED not in os.environ:
        os.environ[WARNED] = "1"
        print(f"paceline warning: {versions.untested_warning(version)}", file=sys.stderr)


def _with_our_rendezvous(run: Run, module: ModuleType) -> None:
    run(module)
    if IN_RING:
        _measure(module.DistributedDataParallel, _training)
        _allow_init_after_distribute(sys.modules["torch.distributed"])
        _outlast_stall_limit(sys.modules["torch.distributed.distributed_c10d"])
    # Use sys.modules, because the attribute `torch.distributed.rendezvous` is a function.
    handlers = getattr(sys.modules["torch.distributed.rendezvous"], "_rendezvous_handlers", None)
    if handlers is None:
        print("paceline: this torch has no _rendezvous_handlers, so DDP scripts cannot join", file=sys.stderr)
    else:
        handlers["env"] = partial(_rendezvous, handlers["env"])
        handlers["tcp"] = partial(_rendezvous, handlers["tcp"])


def _alone_without_a_group(run: Run, module: ModuleType) -> None:
    """Wrap the import of `accelerate.state` so that Accelerate does not create a process group.

    Without RANK, LOCAL_RANK only selects a GPU, so it is hidden while `PartialState` initializes.
    """
    run(module)
    original_init = module.PartialState.__init__

    @wraps(original_init)
    def init(*arguments: Any, **keywords: Any) -> None:
        hidden = None if "RANK" in os.environ else os.environ.pop("LOCAL_RANK", None)  # Integrations set RANK.
        try:
            original_init(*arguments, **keywords)
        finally:
            if hidden is not None:
                os.environ["LOCAL_RANK"] = hidden

    module.PartialState.__init__ = init


def _with_watched_sync(run: Run, module: ModuleType) -> None:
    run(module)
    original_sync = module.Metric.sync

    @wraps(original_sync)
    def sync(self: Any, *arguments: Any, **keywords: Any) -> Any:
        # compute() passes `should_sync` by name. It is False for the value of one batch.
        launch = keywords.get("should_sync") and "paceline" in sys.modules and sys.modules["paceline"]._launch()
        if not launch:
            return original_sync(self, *arguments, **keywords)
        from paceline.training.worker.metric_sync import watched

        is_available = keywords.get("distributed_available") or getattr(self, "distributed_available_fn", None)
        with watched(launch, type(self).__name__, is_available is None or is_available()):
            return original_sync(self, *arguments, **keywords)

    module.Metric.sync = sync


def _with_known_stage(run: Run, module: ModuleType) -> None:
    run(module)
    try:
        stage_class = importlib.import_module("pkgutil").resolve_name(STAGE)
    except (ImportError, AttributeError):
        missing = f"torch {sys.modules[TORCH].__version__} has no {STAGE.replace(':', '.')}"
        print(f"paceline: {missing}, so {NO_STAGES}", file=sys.stderr)
        return
    original_init = stage_class.__init__

    @wraps(original_init)
    def init(self: Any, *arguments: Any, **keywords: Any) -> None:
        original_init(self, *arguments, **keywords)
        if (worker := _training() if _joining else observed_rank()) is not None:
            with _own_packages():
                from paceline.base._torch import compat

            # One rank may hold several stages, so their own indexes are not used.
            worker.machine.set_stage(compat.attribute(self, "group_rank", NO_STAGES, 0))

    stage_class.__init__ = init


def _with_observation(run: Run, module: ModuleType) -> None:
    paceline_probe_file.write("")
    run(module)
    try:
        with _own_packages():
            _start_probe(module)
    except Exception as error:
        paceline_probe_file.report(paceline_probe_file.BROKEN.format(error))


def _keep_progress(ways: dict[str, Hook]) -> None:
    """Add the start of `paceline.keep_progress` to the hook for torch in `ways`, and watch for the frameworks.

    Their finder must exist before torch is imported, because a framework's own import may be what imports torch.
    """
    inner = ways[TORCH]
    patches: dict[str, Run] = {}
    seed = _first_seed()
    importlib.import_module("random").seed(seed)

    def start(run: Run, module: ModuleType) -> None:
        inner(run, module)
        try:
            module.manual_seed(seed)
            with _own_packages():
                from paceline.keep_progress._torch import lightning_trainer, transformers_trainer
                from paceline.keep_progress.keeper import Keeper

                keeper = Keeper(lambda: _training() if _joining else observed_rank(), _distributes)
        except Exception as error:
            print(f"paceline warning: runPolicy.keepProgress cannot apply in this Python: {error!r}", file=sys.stderr)
            return
        patches[TRANSFORMERS] = partial(transformers_trainer.patch, keeper=keeper)
        patches.update(dict.fromkeys(LIGHTNING, partial(lightning_trainer.patch, keeper=keeper)))

    def patch(run: Run, module: ModuleType) -> None:
        run(module)
        if module.__name__ in patches:
            patches[module.__name__](module)

    def seed_numpy(run: Run, module: ModuleType) -> None:
        run(module)
        module.seed(seed)

    ways[TORCH] = start
    libraries: dict[str, Hook] = dict.fromkeys((TRANSFORMERS, *LIGHTNING), patch)
    sys.meta_path.insert(0, _LibraryFinder(libraries | {"numpy.random": seed_numpy}))


def _first_seed() -> int:
    """Return the seed of this process's global generators, which holds until the script sets its own.

    Each attempt of a training gives a process the same seed, so that it has the same first weights and data. Other
    trainings, ranks and commands get other seeds, and so does a command that runs again within one attempt.
    """
    import hashlib
    import json

    settings = json.loads(os.environ[KEEP_PROGRESS])
    process = [settings["run_id"], os.environ.get("RANK"), os.environ.get("LOCAL_RANK"), sys.argv]
    name = hashlib.sha256(ascii(process).encode()).hexdigest()
    try:
        restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        with open(os.path.join(settings["folder"], f"seed-{name}-{restart}"), "ab", buffering=0) as starts:
            starts.write(b".")
            name += str(starts.tell())
    except OSError:
        name += os.urandom(8).hex()
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:4], "big")


def _distributes() -> bool:
    """Return True if the script trains through paceline.distribute(), or through an integration that will call it."""
    if os.environ.get("PACELINE_ROLE") != "worker" or "paceline.training.worker.training" not in sys.modules:
        return False
    return any(name.startswith("paceline.integrations.") for name in sys.modules) or _training().has_distributed


def _with_whole_grace(run: Run, module: ModuleType) -> None:
    """Make torchrun wait for its ranks for the grace period after a signal, instead of killing them after 30 s.

    It does the same after a rank has failed, if another is writing a file.

    TORCH_ELASTIC_SHUTDOWN_TIMEOUT would also prolong its wait after a rank has crashed, and older releases lack it.
    """
    run(module)
    original = module.PContext.close

    @wraps(original)
    def close(self: Any, death_sig: Any = None, timeout: int = 30) -> None:
        words = [*sys.argv, *os.environ]
        is_set = any(re.match(r"(--|PET_|TORCH_ELASTIC_)shutdown[-_]timeout", word, re.IGNORECASE) for word in words)
        with _own_packages():
            from paceline.base.running_saves import WRITING, SaveLocks

        may_save = isinstance(sys.exc_info()[1], module.SignalException) or SaveLocks(os.environ).is_held(WRITING)
        if may_save and timeout == 30 and not is_set:
            timeout = max(timeout, int(float(os.environ["PACELINE_GRACE"])))
        original(self, death_sig, timeout)
        if _is_torchrun():  # Its last garbage collection would delay a restart by 0.4 s, and finalize nothing.
            atexit.register(gc.freeze)

    module.PContext.close = close


def _is_torchrun() -> bool:
    """Return True if this process is torchrun itself, and not a script that launches ranks through its API."""
    main = getattr(sys.modules["__main__"], "__spec__", None)
    return os.path.basename(sys.argv[0]) == "torchrun" or getattr(main, "name", "") == "torch.distributed.run"


def _start_probe(torch: ModuleType) -> None:
    from paceline_core.versions import OLDEST_MEASURED_TORCH, release

    if release(torch.__version__) < release(OLDEST_MEASURED_TORCH):
        paceline_probe_file.report(f"it has torch {torch.__version__}; use torch {OLDEST_MEASURED_TORCH} or newer")
        return
    from paceline.diagnosis.observe.rank import ObservedRank

    sys.meta_path.append(_OwnNvml())
    _observed.append(ObservedRank())
    _measure(torch.nn.parallel.DistributedDataParallel, observed_rank)


@contextmanager
def _own_packages() -> Iterator[None]:
    """Make `import paceline` load the copy that contains this file, within the `with` block.

    Afterwards, the script's own installation of Paceline, if any, is visible again.

    The probe's modules therefore cannot import Paceline later, within a function.
    """
    spec = importlib.util.find_spec("paceline")
    if spec and spec.origin and os.path.realpath(spec.origin) == os.path.realpath(f"{ROOT}/paceline/__init__.py"):
        yield
        return
    of_script = _remove_packages()
    sys.modules.update(_own_modules)
    finder = _OwnPackages()
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        _own_modules.update(_remove_packages())
        sys.modules.update(of_script)


def _remove_packages() -> dict[str, ModuleType]:
    """Remove Paceline's modules from sys.modules, and return them."""
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in PACKAGES}


def _note_exception(environment: dict[str, str]) -> None:
    """Record an uncaught exception for `paceline observe`. Python has already printed the traceback."""
    if (error := getattr(sys, "last_value", None)) is not None:
        with suppress(Exception), _own_packages():
            from paceline.diagnosis.observe import exception_notes, settings

            rank = _observed[0].rank if _observed else None
            exception_notes.note(error, settings.Settings.from_environment(environment), rank)


def observed_rank() -> Any:
    """Return this process's ObservedRank, or None."""
    return _observed[0] if _observed else None


def _training() -> Any:
    import paceline

    return paceline._training()


def _is_ours(url: str) -> bool:
    """Return True if a rendezvous URL should use Paceline's store, and False if the script chose another address."""
    if url.startswith("env:"):
        return IN_RING or "MASTER_ADDR" not in os.environ
    return IN_RING and url.partition("?")[0] == COORDINATOR


def _rendezvous(original: Callable[..., Any], url: str, **options: Any) -> Iterator[tuple[Any, int, int]]:
    asked = dict(parse_qsl(url.partition("?")[2]))
    rank, world_size = (int(asked[name]) if asked.get(name, "").isdigit() else None for name in ("rank", "world_size"))
    is_spawned = (world_size or 1) > 1 and importlib.import_module("multiprocessing").parent_process() is not None
    if not _is_ours(url):
        if is_spawned and rank == 0:
            _warn_of_own_group()
        yield from original(url, **options)
        return
    has_own_port = url.startswith("env:") and os.environ.get("MASTER_PORT") != COORDINATOR.rpartition(":")[2]
    if IN_RING and has_own_port and (helper := _as_helper(world_size)) is not None:
        yield helper
        return
    _joining.append(url)
    training = _training()
    timeout = None if isinstance(options.get("timeout"), _DefaultTimeout) else options.get("timeout")
    if is_spawned and has_own_port and training.launch.world_size == 1:
        # The only worker's children form their own group, and the first of them is measured.
        if rank == 0:
            training.torch_store(timeout)
        yield from original(url, **options)
        return
    store = training.torch_store(timeout, rank, world_size)
    yield store, training.launch.ordinal, training.launch.world_size
    raise RuntimeError("Unable to perform re-rendezvous using env:// method")  # torch's handler does the same.


def _as_helper(world_size: int | None) -> tuple[Any, int, int] | None:
    """Return the store, rank and world size for a child process of a worker that has already joined.

    Return None in any other process.
    """
    from paceline.training.backends.unmodified.process_counts import store_of_helper
    from paceline_core.lifecycle.launch import ProcessSettings

    launch = ProcessSettings.from_environment(os.environ)
    if launch is None or world_size not in (None, launch.world_size):
        return None
    store = store_of_helper(launch, os.environ.get("MASTER_PORT", ""))
    return None if store is None else (store, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))


def _warn_of_own_group() -> None:
    """Warn, on rank 0, that each worker's child processes form a process group separate from other workers'."""
    import paceline
    from paceline.base.terminal import script_warnings
    from paceline.training.backends.unmodified.process_counts import OWN_GROUP

    if paceline.world_size() > 1 and paceline.rank() == 0:
        script_warnings.warn(OWN_GROUP)


def _measure(ddp_class: Any, find_worker: Callable[[], Any]) -> None:
    original_init = ddp_class.__init__

    @wraps(original_init)
    def init(self: Any, *arguments: Any, **keywords: Any) -> None:
        try:
            original_init(self, *arguments, **keywords)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # As it is without this frame.
            raise
        if (worker := find_worker()) is not None:
            worker.observe_ddp(self)

    ddp_class.__init__ = init


def _allow_init_after_distribute(dist: Any) -> None:
    """Make init_process_group accept the default group that paceline.distribute() has created."""
    original = dist.init_process_group

    @wraps(original)
    def init_process_group(*arguments: Any, **keywords: Any) -> None:
        if not (dist.is_initialized() and "paceline" in sys.modules and _training().has_distributed):
            original(*arguments, **keywords)

    dist.init_process_group = init_process_group


class _DefaultTimeout(timedelta):
    """A timedelta that marks a process group's default timeout, as opposed to one that the script passed."""


def _outlast_stall_limit(c10d: Any) -> None:
    """Raise torch's default timeouts, so that a hanging worker is named before NCCL aborts those that wait for it."""
    original = getattr(c10d, "_get_default_timeout", None)
    if original is None:
        return  # The worker warns of this when it joins, so that its loaders' processes do not.

    def default_timeout(*arguments: Any, **keywords: Any) -> timedelta:
        from paceline_core.lifecycle.launch import ProcessSettings
        from paceline_core.lifecycle.limits import ABORT_DELAY_SECONDS

        launch = ProcessSettings.from_environment(os.environ)
        least = launch.step_limit + ABORT_DELAY_SECONDS if launch else 0.0
        return _DefaultTimeout(seconds=max(least, original(*arguments, **keywords).total_seconds()))

    c10d._get_default_timeout = default_timeout


def _replace_launcher() -> None:
    """If this process is about to run a launcher, run paceline.launch.other_launchers.launcher_arguments instead."""
    words = "".join(f"{word}\0" for word in sys.orig_argv[1:])
    if match := LAUNCHER.match(words):
        name = match[1] or match[2]
        launcher = "accelerate" if name.startswith("accelerate") else name
        arguments = words[match.end() :].split("\0")[:-1]
        command = [
            *paceline_runtime.own_command("paceline.launch.other_launchers.launcher_arguments"),
            launcher,
            *arguments,
        ]
        os.execv(sys.executable, command)


def _sample_start() -> None:
    """Start looking for the slowest lines of the script's start, if this process may become rank 0."""
    import paceline_start_lines  # type: ignore[import-not-found]  # It is next to this file.

    if paceline_start_lines.applies(os.environ):
        paceline_start_lines.begin()


def _report_second_launcher() -> None:
    """Report to the coordinator that the script started this process with its own elastic agent, such as torchrun.

    A helper process sends the report, so that this one does not have to import Paceline.
    """
    variables = {name: value for name, value in os.environ.items() if name != "TORCHELASTIC_RUN_ID"}
    is_first = os.environ.get("LOCAL_RANK") == "0" and "--multiprocessing-fork" not in sys.orig_argv
    if IN_RING and is_first:
        with suppress(OSError):
            os.posix_spawn(
                sys.executable,
                paceline_runtime.own_command("paceline.launch.other_launchers.second_launcher"),
                variables,
            )


_joining: list[str] = []  # It is not empty once the script has called init_process_group.
_observed: list[Any] = []  # Under `paceline observe`: the ObservedRank, once torch is imported.
_own_modules: dict[str, ModuleType] = {}  # The probe's, if the script has another Paceline or none.
IN_RING = "MASTER_ADDR" in os.environ
COORDINATOR = f"tcp://{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}"
if paceline_runtime.IS_COPY and getattr(sys, "orig_argv", [])[1:2] != [paceline_runtime.START]:
    paceline_runtime.prepare_script(is_worker=os.environ.get("PACELINE_ROLE") == "worker")
if "PACELINE_LOOPBACK" in os.environ:
    import paceline_loopback  # type: ignore[import-not-found]  # It is next to this file.

    sys.meta_path.insert(0, _LibraryFinder({"torch.distributed": paceline_loopback.with_private_stores}))
if os.environ.get("PACELINE_ROLE") == "worker" and sys.version_info >= (3, 10):  # An older one is only a helper.
    import paceline_deferred_compiler  # type: ignore[import-not-found]  # It is next to this file.

    _replace_launcher()
    _sample_start()
    ways: dict[str, Hook] = {TORCH: _without_collecting}
    if KEEP_PROGRESS in os.environ:
        _keep_progress(ways)
    # An elastic agent that the script starts itself has its own run ID and rendezvous.
    if os.environ.get("TORCHELASTIC_RUN_ID") in (None, os.environ.get("PACELINE_TRAINING_ID")):
        ways[DDP] = _with_our_rendezvous
    else:
        _report_second_launcher()
    sys.meta_path.insert(0, _LibraryFinder({"torchmetrics.metric": _with_watched_sync, PIPELINE: _with_known_stage}))
    if IN_RING:
        sys.meta_path.insert(0, _CpuDefault(may_distribute=True))
    elif "LOCAL_RANK" in os.environ:
        ways["accelerate.state"] = _alone_without_a_group
    sys.meta_path.insert(0, _Finder(ways))
elif "PACELINE_OBSERVE" in os.environ and "PACELINE_ROLE" not in os.environ:
    _sample_start()
    ways = {TORCH: _with_observation}
    if KEEP_PROGRESS in os.environ:
        _keep_progress(ways)
    libraries: dict[str, Hook] = {PIPELINE: _with_known_stage}
    if "PACELINE_GRACE" in os.environ:
        libraries[ELASTIC] = _with_whole_grace
        sys.meta_path.insert(0, _CpuDefault(may_distribute=False))
    atexit.register(_note_exception, dict(os.environ))
    sys.meta_path[:0] = _Finder(ways), _LibraryFinder(libraries)
