"""Run a replica's processes in its pod, as PID 1.

The supervisor forwards signals, reaps orphans, starts one process per GPU if the replica has several, and exits with
the code of the first process that fails. If the pod restarts in place, it reports that failure to the operator instead,
and starts the processes again for the next attempt.
With `checkpoint.to`, it also saves the processes' last log lines and the training's report there. With
`spec.results`, it saves their results once they have succeeded.
"""

import ctypes
import json
import os
import resource
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from paceline import startup
from paceline.launcher import leftovers, operator_link, submitted_code
from paceline.launcher.pod_output import PodOutput
from paceline.launcher.pod_processes import PodProcesses
from paceline.telemetry.failure import KEPT_BYTES
from paceline_core import in_place
from paceline_core.errors import LaunchError
from paceline_core.in_place import Exit
from paceline_core.launch import PREFIX, Launch, Role, local_environments

if TYPE_CHECKING:
    from paceline.launcher.pod_report import PodReport
    from paceline.launcher.pod_results import PodResults

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)  # An image may choose the second with STOPSIGNAL.
PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
# These are the exit codes that a shell uses.
NOT_FOUND = 127
NOT_RUNNABLE = 126
TERMINATED = 128 + signal.SIGTERM
QUOTED_OUTPUT = 2048  # Characters that stand in for a missing termination message, as with the kubelet.


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code, or 128 + n if signal n killed it."""
    command = list(arguments)
    if not command:
        print("usage: python -m paceline.entrypoint COMMAND [ARGUMENT ...]", file=sys.stderr)
        return 2
    try:
        environments = local_environments(os.environ)
    except ValueError as error:
        raise LaunchError(f"the {PREFIX}* variables are invalid: {error}") from error
    gpus = os.environ.get(PREFIX + "GPUS", "")
    if gpus.isdigit() and 1 < len(environments) < int(gpus):
        print(
            f"paceline: the pod has {gpus} GPUs, but its {len(environments)} processes use one each; set "
            "workers.processesPerReplica to Auto, or lower the GPU limit",
            file=sys.stderr,
        )
    _raise_locked_memory_limit()
    return Supervisor(command, environments).run()


def _raise_locked_memory_limit() -> None:
    """Allow as much locked memory as the node does, because RDMA locks the buffers that it transfers."""
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard, hard))


class Supervisor:
    """The first process of one pod. `environments` holds the variables that each of its processes adds."""

    def __init__(self, command: Sequence[str], environments: Sequence[Mapping[str, str]]) -> None:
        self._command = command
        self._environments = environments
        self._environment = dict(os.environ)  # That of the current attempt.
        self._link = operator_link.of_pod(self._environment)
        self._results = _results(self._environment)
        self._shared_memory = leftovers.SharedMemory(self._environment.get(in_place.SHARED_MEMORY))
        self._oom_kills = leftovers.oom_kills()
        self._processes = PodProcesses(self._environment)
        self._is_terminating = False

    def run(self) -> int:
        """Run attempts until the pod's last one has ended, and return the exit code."""
        _adopt_orphans()
        for number in FORWARDED:
            signal.signal(number, self._forward)
        while True:
            ended, is_kept = self._run_attempt()
            if not (is_kept and self._await_restart(ended)):
                break
        if self._link:
            self._link.close()
        if self._results and not ended.was_ordered:
            self._results.hold(lambda: self._is_terminating)
        # Some scripts exit with 0 when they are interrupted, and the pod must not look as if it had succeeded.
        is_interrupted = ended.was_ordered and self._environment.get(PREFIX + "ROLE") == Role.WORKER
        return ended.code or (TERMINATED if is_interrupted else 0)

    def _forward(self, number: int, _: object) -> None:
        self._is_terminating = self._is_terminating or number in STOP_SIGNALS
        self._processes.forward(number)

    def _run_attempt(self) -> tuple[Exit, bool]:
        """Run the processes. Return how they ended, and whether the pod is fit for another attempt."""
        processes = self._processes
        output = PodOutput()
        report = _report(self._environment, output)
        inherited = startup.environment(submitted_code.activated(self._environment))
        inherited |= report.variables if report else {}
        captured = output if report or self._results or self._link else None
        try:
            for own in self._environments:
                processes.start(self._command, {**inherited, **own}, captured)
        except OSError as error:
            print(f"cannot run {self._command[0]}: {error.strerror}", file=sys.stderr)
            processes.forward(signal.SIGTERM)
            return Exit(code=NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE), False
        if report:
            report.start()
        code = processes.wait(self._link.grace_to_stop if self._link else lambda: None)
        output.drain()
        was_terminated = self._is_terminating or processes.was_ordered
        is_kept = (code != 0 or processes.was_ordered) and self._can_stay() and leftovers.end_descendants()
        if self._results and code == 0 and not (is_kept and self._results.is_held):
            code = self._results.save(was_terminated)
        if report:
            report.close(code, terminated=was_terminated)
        quoted = output.tails().get(processes.failed, "")[-QUOTED_OUTPUT:]
        message = (self._termination_message() or quoted) if is_kept else ""
        return Exit(code=code, message=message, was_ordered=processes.was_ordered), is_kept

    def _can_stay(self) -> bool:
        """Return True if a restart may follow. Only a container that exits is reported as out of memory."""
        is_healthy = not self._is_terminating and leftovers.oom_kills() == self._oom_kills
        return is_healthy and self._link is not None and self._link.may_restart()

    def _termination_message(self) -> str:
        with suppress(KeyError, OSError):
            return Path(self._environment[PREFIX + "TERMINATION_LOG"]).read_text(errors="replace")[-KEPT_BYTES:]
        return ""

    def _await_restart(self, ended: Exit) -> bool:
        """Wait for the order to start the next attempt, and prepare for it. Return False if none comes."""
        order = self._link.await_restart(ended, lambda: self._is_terminating) if self._link else None
        if order is None:
            return False
        with suppress(KeyError, OSError):
            os.truncate(self._environment[PREFIX + "TERMINATION_LOG"], 0)
        self._shared_memory.clear()
        self._environment = order.applied_to(self._environment)
        self._processes = PodProcesses(self._environment)
        # The script's last line may be unfinished.
        print(f"\npaceline: restart {order.attempt} begins in this pod", file=sys.stderr, flush=True)
        return not self._is_terminating


def _report(environment: Mapping[str, str], output: PodOutput) -> "PodReport | None":
    """Return the pod's saved report, or None if the training has no `checkpoint.to`."""
    if not (json.loads(environment.get(PREFIX + "SPEC", "{}")).get("checkpoint") or {}).get("to"):
        return None
    from paceline.launcher import pod_report

    return pod_report.of_pod(environment, output)


def _results(environment: Mapping[str, str]) -> "PodResults | None":
    """Return the pod's results, or None if it has none to keep."""
    if PREFIX + "RESULTS" not in environment or (launch := Launch.from_environment(environment)) is None:
        return None
    from paceline.launcher import pod_results

    return pod_results.of_pod(launch)


def _adopt_orphans() -> None:
    """Become a subreaper, like PID 1, so that a shell's children can be waited for after the shell exits."""
    with suppress(OSError, AttributeError):  # Only Linux has prctl.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
