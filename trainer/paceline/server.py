"""`python -m paceline.server`: run a parameter server or an all-reduce coordinator, depending on the environment."""

import ctypes
import gc
import logging
import os
import resource
import signal
import sys
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from paceline.diagnosis.probe import failure
from paceline.training.checkpoint.storage import lease
from paceline.training.control import status
from paceline.training.model import heap
from paceline_core.errors import LaunchError, PacelineError, WorkerHung
from paceline_core.lifecycle.launch import ProcessSettings, Role

if TYPE_CHECKING:
    from paceline.training.control.server_shell import ServerShell

SIGTERM_EXIT_CODE = 128 + signal.SIGTERM  # The exit code that a shell reports for a process killed by SIGTERM.
SWITCH_SECONDS_PER_WORKER = 0.0005
MAX_SWITCH_SECONDS = 0.5
# From linux/prctl.h.
PR_FUTEX_HASH = 78
PR_FUTEX_HASH_SET_SLOTS = 1
FUTEX_SLOTS_PER_WORKER = 8  # Linux's own four for each thread, and a worker has two.


def main() -> int:
    """Serve until the training is over, and return the exit code."""
    logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)
    launch = ProcessSettings.from_environment(os.environ)
    if launch is None or launch.role is Role.WORKER:
        raise LaunchError("a server is started by `paceline run` or by the operator, not by hand")
    _raise_file_limit()
    _calm_waiting_threads(launch.world_size)
    sys.path.append(os.getcwd())  # For custom optimizers. Added last, so that it never shadows our imports.
    service = None
    if launch.spec.runs_command:
        return _collect_measurements(launch)
    resources = ExitStack()
    try:
        resources.enter_context(lease.held(launch, on_lost=partial(_fail_at_once, launch)))
        service = _service(launch)
        signal.signal(signal.SIGTERM, service.termination.on_signal)
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # The runner handles Ctrl-C and shuts this process down cleanly.
        service.run()
        if service.is_replaced:
            return SIGTERM_EXIT_CODE
        if launch.ordinal == 0:
            _write_summary(status.summary(status.current(service.plane)), launch.termination_log)
    except Exception as error:
        known = status.at_failure(service.plane) if service else {}
        if service and isinstance(error, WorkerHung):  # The same hang at the same step is taken for a bug.
            known["step"] = service.plane.statistics.version
        failure.write(error, launch.termination_log, known)
        if isinstance(error, PacelineError):
            logging.getLogger("paceline").error("%s: %s", type(error).__name__, error)
            return 1
        raise
    finally:
        resources.close()
    return 0


def _fail_at_once(launch: ProcessSettings, error: PacelineError) -> None:
    """End this process from any thread, without the last checkpoint that an orderly end would save."""
    try:
        logging.getLogger("paceline").error("%s: %s", type(error).__name__, error)
        failure.write(error, launch.termination_log)
    finally:
        os._exit(1)


def _collect_measurements(launch: ProcessSettings) -> int:
    from paceline.launch.command.coordinator import CommandCoordinator

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    coordinator = CommandCoordinator(launch)
    final = coordinator.run()
    if not coordinator.has_succeeded:
        if final.progress is not None:  # A summary would be taken for the training's end.
            failure.write_unless_failed({"progress": msgspec.to_builtins(final.progress)}, launch.termination_log)
        return SIGTERM_EXIT_CODE
    _write_summary(status.summary(final), launch.termination_log)
    return 0


def _write_summary(summary: dict[str, Any], path: str | None) -> None:
    """Write the summary. It is only informational, so a full disk does not fail the training."""
    try:
        failure.write_summary(summary, path)
    except OSError as error:
        logging.getLogger("paceline").warning("could not write the training summary: %s", error)


def _raise_file_limit() -> None:
    """Raise the open-file limit, 1024 by default, to its maximum, to allow as many connections as possible."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # macOS allows less than the hard limit that it reports.
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def _calm_waiting_threads(workers: int) -> None:
    """Keep the cost of waking threads from growing quadratically with the workers.

    Every thread that waits for the GIL wakes once per switch interval. Recent kernels also size a process's hash table
    of waiting threads by its CPUs, and search a slot's list in each wake-up. Older ones refuse the request.
    """
    sys.setswitchinterval(max(sys.getswitchinterval(), min(workers * SWITCH_SECONDS_PER_WORKER, MAX_SWITCH_SECONDS)))
    if sys.platform == "linux" and workers > (os.cpu_count() or 1):
        slots = 1 << (FUTEX_SLOTS_PER_WORKER * workers - 1).bit_length()  # It must be a power of two.
        ctypes.CDLL(None).prctl(PR_FUTEX_HASH, *map(ctypes.c_ulong, (PR_FUTEX_HASH_SET_SLOTS, slots, 0, 0)))


def _service(launch: ProcessSettings) -> "ServerShell":
    if launch.role is Role.COORDINATOR:
        from paceline.training.backends.all_reduce.coordinator import Coordinator

        return Coordinator(launch)
    heap.map_large_blocks()
    gc.disable()  # Imports create no garbage; see launch/startup/paceline_hooks.py.
    import torch

    from paceline.launch.startup import paceline_deferred_compiler
    from paceline.training.backends.parameter_server.service import ParameterService

    gc.freeze()
    gc.enable()
    paceline_deferred_compiler.defer()
    torch.set_num_threads(1)  # A shard updates several buckets at once instead; see BucketPool.
    return ParameterService(launch)


if __name__ == "__main__":
    sys.exit(main())
