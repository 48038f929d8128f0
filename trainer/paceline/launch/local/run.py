"""`paceline run`: prepare the run folder, start the processes and monitor them to the end, across restarts.

The restart policy for killed processes is in paceline/launch/local/restarts.py.
"""

import fcntl
import secrets
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from paceline.base import json_text
from paceline.base.files import private_writing
from paceline.base.files.buffering_log import retry_on_full_disk
from paceline.base.manifest.redaction import masked
from paceline.diagnosis.reports.formatting import counted
from paceline.diagnosis.reports.sources.run_folders import MANIFEST
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline.launch.local.display import Display
from paceline.launch.local.failures import runner_failure
from paceline.launch.local.preflight import Request, check, cluster_only
from paceline.launch.local.restarts import LOGS, RunHistory
from paceline.launch.local.run_monitor import RunMonitor
from paceline.launch.local.run_options import OPTIONS, SAVES
from paceline.launch.local.run_processes import Interrupts, RunProcesses
from paceline_core.errors import SpecError

ENDPOINTS = "endpoints.json"
BAD_INPUT = 2


def run(request: Request, display: Display) -> int:
    """Run a training and return the exit code. Raises SpecError if it cannot start."""
    check(request)
    saved = request.resume.manifest() if request.resume else None
    if saved and saved.run_id:
        request = replace(request, run_id=saved.run_id)
    with _own_saves(request), private_writing.owner_only() as umask:
        try:
            return _run(request, display, umask)
        except SpecError:  # Nothing has started, for example because a port is in use.
            shutil.rmtree(request.folder / LOGS, ignore_errors=True)
            for name in (MANIFEST, OPTIONS, EVENTS, SAVES):
                (request.folder / name).unlink(missing_ok=True)
            raise
        finally:
            if request.continued is not None and not request.saves_folder.exists():  # A success has deleted it.
                (request.folder / SAVES).unlink(missing_ok=True)


@contextmanager
def _own_saves(request: Request) -> Iterator[None]:
    """Create the run's folder. Raises SpecError if a run that is still alive has the same saves of `keepProgress`."""
    with ExitStack() as files:

        def lock(folder: Path) -> None:
            try:
                fcntl.flock(files.enter_context((folder / MANIFEST).open()), fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise SpecError(
                    [f"--resume {request.continued}: that training is still running; stop it first"]
                ) from None
            except OSError:
                pass  # Some network file systems have no locks.

        if request.continued is not None:
            lock(request.saves_folder.parents[1])  # The folder of the first run.
        _make_folder(request)
        if request.continued is None:
            lock(request.folder)
        yield


def _run(request: Request, display: Display, umask: int) -> int:
    history = RunHistory(request)
    processes = RunProcesses(request, umask)
    own_path = secrets.token_urlsafe(12)
    display.start(_info(request, processes, own_path))
    history.events.save()
    ignored = cluster_only(request)
    if ignored:
        display.note(f"ignored in a local run: {', '.join(ignored)}")
    if processes.shares_gpus:
        display.note(f"the workers share {counted(len(processes.gpus), 'GPU')}, so each one slows the others down")
    if request.resume is not None and request.training.spec.checkpoint is None:
        display.note(
            "this run saves no further checkpoints; to save them, pass --checkpoint-every or set spec.checkpoint"
        )
    if request.working_folder != request.folders[0]:
        display.note(
            f"the command was not found in the current directory: the workers run in {request.working_folder}, next "
            "to the manifest"
        )
    with Interrupts() as interrupts:
        while True:
            monitor = RunMonitor(history, processes, display, interrupts)
            try:
                retry_on_full_disk(
                    partial(_write_endpoints, history.request, processes, own_path),
                    # Wait for disk space only after a restart, when there is progress to lose.
                    is_over=lambda: not history.restarts or interrupts.once(),
                )
                processes.start(monitor.show_lines)
                monitor.wait_for_exit()
            except (SpecError, OSError) as error:  # Problems that the preflight checks cannot detect.
                if isinstance(error, SpecError) and not history.restarts:
                    display.failure(runner_failure("paceline", str(error)))
                    return BAD_INPUT
                monitor.fail(str(error))
            finally:
                processes.close()
            if not monitor.prepare_restart():
                return monitor.conclude()
            try:
                processes = RunProcesses(history.request, umask, processes.ports, interrupts.once)
            except (SpecError, OSError) as error:
                monitor.fail(str(error))
                return monitor.conclude()


def _make_folder(request: Request) -> None:
    try:
        if request.folder.exists() and any(request.folder.iterdir()):
            raise SpecError([f"--run-dir {request.folder}: is not empty; choose another"])
        request.folder.mkdir(mode=private_writing.FOLDER, parents=True, exist_ok=True)
        (request.folder / LOGS).mkdir(mode=private_writing.FOLDER)
        private_writing.replace(request.folder / MANIFEST, masked(request.written).encode())
        run_id = request.run_id if request.training.spec.run_policy.keep_progress else None
        if request.continued is not None:
            (request.folder / SAVES).symlink_to(request.saves_folder.parent)
        if request.options.words() or run_id:
            options = request.options.model_dump() | {"run_id": run_id}
            private_writing.replace(request.folder / OPTIONS, json_text.dumps(options).encode())
    except OSError as error:
        why = error.strerror or error
        raise SpecError([f"--run-dir {request.folder}: cannot be written: {why}"]) from None


def _info(request: Request, processes: RunProcesses, own_path: str) -> dict[str, Any]:
    spec = request.training.spec
    metrics = processes.metrics()
    servers = f"{spec.server.replicas} servers" if spec.server.replicas > 1 else "1 server"
    if spec.ring:
        servers = "1 coordinator"
    workers = counted(spec.world_size, "pod" if spec.runs_command else "worker")
    return {
        "training": request.training.metadata.name,
        "summary": f"{spec.mode}, {servers}, {workers}, {spec.security.transport}",
        "folder": str(request.folder),
        "resumed_from": str(request.resume) if request.resume else None,
        "resumed_step": request.resumed_step,
        "watch": _watch(processes, own_path),
        "status": processes.status_url,
        "metrics": metrics,
    }


def _watch(processes: RunProcesses, own_path: str) -> str:
    """Return the URL of the live page. It includes logs, so other users of this machine must not guess its path."""
    return f"{processes.status_url.removesuffix('status')}{own_path}/"


def _write_endpoints(request: Request, processes: RunProcesses, own_path: str) -> None:
    """Write the processes' addresses to endpoints.json, for tools that inspect the running training."""
    endpoints = {"watch": _watch(processes, own_path), "status": processes.status_url, "metrics": processes.metrics()}
    endpoints["profile_key"] = processes.profile_key
    (request.folder / ENDPOINTS).write_text(json_text.dumps(endpoints, indent=1) + "\n")
