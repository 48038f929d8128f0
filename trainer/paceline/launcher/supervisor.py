"""Run a replica's processes in its pod, as PID 1.

The supervisor forwards signals, reaps orphans, starts one process per GPU if the replica has several, and exits with
the code of the first process that fails. It kills a process that stays stopped if the training can recover from that.
With local steps, the processes form one learner: if one is lost, the others have nothing to save and are killed.
With `checkpoint.to`, it also saves the processes' last log lines and the training's report there. With
`spec.results`, it saves their results once they have succeeded.
"""

import ctypes
import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from paceline import startup
from paceline.launcher import submitted_code
from paceline.launcher.pod_output import PodOutput
from paceline.launcher.stopped_processes import POLL_SECONDS, StoppedProcesses, command_pid
from paceline.telemetry import failure
from paceline_core import command_variables
from paceline_core.errors import LaunchError, ProcessStopped
from paceline_core.launch import PREFIX, SUPERVISOR, Launch, local_environments
from paceline_core.spec import TrainingSpec
from paceline_core.timeouts import Timeouts

if TYPE_CHECKING:
    from paceline.launcher.pod_report import PodReport
    from paceline.launcher.pod_results import PodResults

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
# These are the exit codes that a shell uses.
NOT_FOUND = 127
NOT_RUNNABLE = 126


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
    return _run(command, environments)


def _raise_locked_memory_limit() -> None:
    """Allow as much locked memory as the node does, because RDMA locks the buffers that it transfers."""
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard, hard))


def _run(command: list[str], environments: Sequence[Mapping[str, str]]) -> int:
    children: dict[int, subprocess.Popen[bytes]] = {}
    awaited = set[int]()
    received: list[int] = []
    _adopt_orphans()
    output = PodOutput()
    report = _report(os.environ, output)
    results = _results(os.environ)
    inherited = startup.environment(submitted_code.activated(os.environ)) | (report.variables if report else {})
    pipe = subprocess.PIPE if (report or results) and not os.isatty(1) else None  # A script with a terminal keeps it.

    def forward(number: int, _: object) -> None:
        received.append(number)
        # A signaled shell exits without waiting for its children.
        awaited.update(inner_pid for pid in list(children) if (inner_pid := command_pid(pid)) != pid)
        _send_signal([*children, *awaited], number)

    for number in FORWARDED:
        signal.signal(number, forward)
    try:
        for environment in environments:
            variables = {**inherited, **environment, SUPERVISOR: str(os.getpid())}
            words = command_variables.for_process(command, variables)
            child = subprocess.Popen(words, env=variables, stdout=pipe, stderr=pipe)
            children[child.pid] = child
            if report or results:
                output.capture(
                    f"{variables[PREFIX + 'ROLE']}-{variables[PREFIX + 'ORDINAL']}", child.stdout, child.stderr
                )
            for early in tuple(received):  # Forward the signals that arrived while the child was starting.
                _send_signal([child.pid], early)
    except OSError as error:
        print(f"cannot run {command[0]}: {error.strerror}", file=sys.stderr)
        forward(signal.SIGTERM, None)
        return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
    _watch_for_stopped(children)
    if report:
        report.start()
    try:
        code = _wait(children, awaited)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
    output.drain()
    if results and code == 0:
        code = results.save(was_terminated=signal.SIGTERM in received)
    if report:
        report.close(code, terminated=signal.SIGTERM in received)
    if results:
        results.hold(lambda: signal.SIGTERM in received)
    return code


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


def _watch_for_stopped(children: Mapping[int, "subprocess.Popen[bytes]"]) -> None:
    """Start a timer that interrupts `_wait` to kill or report processes that stay stopped."""
    stopped = StoppedProcesses(Timeouts.from_environment(os.environ).stopped)
    reported = set[int]()
    can_recover = _can_recover(os.environ)

    def look(*_: object) -> None:
        for pid in stopped.overdue(list(children), time.monotonic()).values():
            if can_recover:
                _send_signal([pid], signal.SIGKILL)
                error = ProcessStopped(f"process {pid} was stopped (SIGSTOP) for {stopped.seconds:g} s and was killed")
                failure.write(error, os.environ.get(PREFIX + "TERMINATION_LOG"))
            elif pid not in reported:
                reported.add(pid)
                print(f"process {pid} is stopped: training is blocked until it receives SIGCONT", file=sys.stderr)

    signal.signal(signal.SIGALRM, look)
    signal.setitimer(signal.ITIMER_REAL, POLL_SECONDS, POLL_SECONDS)


def _can_recover(environment: Mapping[str, str]) -> bool:
    """Return True if the training can continue, or resume from a checkpoint, after losing this replica."""
    spec = json.loads(environment.get(PREFIX + "SPEC", "{}"))
    is_replaced = environment.get(PREFIX + "ROLE") == "worker" and environment.get(PREFIX + "REPLACED") == "1"
    is_restarted = (
        environment.get(PREFIX + "ROLE") == "coordinator" and spec.get("runPolicy", {}).get("backoffLimit") != 0
    )
    return spec.get("checkpoint") is not None or is_replaced or is_restarted


def _is_learner(environment: Mapping[str, str]) -> bool:
    """Return True if the servers see this replica's processes as a single worker."""
    spec = environment.get(PREFIX + "SPEC")
    return spec is not None and TrainingSpec.model_validate_json(spec).knobs.learner > 1


def _adopt_orphans() -> None:
    """Become a subreaper, like PID 1, so that a shell's children can be waited for after the shell exits."""
    with suppress(OSError, AttributeError):  # Only Linux has prctl.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _wait(children: dict[int, subprocess.Popen[bytes]], awaited: set[int]) -> int:
    """Wait for all children. If one fails, terminate the others and return its exit code.

    `awaited` holds the signaled children of shells. They are waited for too, because they may be saving a checkpoint.
    """
    first = 0
    while children or any(Path(f"/proc/{pid}").exists() for pid in awaited):
        try:
            pid, status = os.wait()
        except ChildProcessError:
            break  # Another process adopts the orphans on this system.
        awaited.discard(pid)
        child = children.pop(pid, None)
        if child is None:
            continue  # This was an adopted orphan.
        code = os.waitstatus_to_exitcode(status)
        child.returncode = code
        code = 128 - code if code < 0 else code
        if code and not first:
            first = code
            if children:
                _send_signal(children, signal.SIGKILL if _is_learner(os.environ) else signal.SIGTERM)
    return first


def _send_signal(children: Iterable[int], number: int) -> None:
    """Send a signal to the processes. Popen.send_signal is avoided because it may reap a child before `_wait` does."""
    for pid in list(children):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
