"""Runs the processes of a replica in its pod, as process 1.

It forwards signals, reaps orphans, starts one process for each GPU when the replica has several, and exits with the
code of the first that fails. A process that was stopped, and stays so, is ended where the training can go on without
it. With local steps the processes are one learner: when one is lost there is nothing that the others could save.
"""

import ctypes
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from paceline import failure, startup
from paceline.stopped_processes import LOOK_SECONDS, StoppedProcesses, behind_shells
from paceline_core.errors import LaunchError, ProcessStopped
from paceline_core.launch import PREFIX, SUPERVISOR, local_environments
from paceline_core.spec import TrainingSpec
from paceline_core.timeouts import Timeouts

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
NOT_FOUND, NOT_RUNNABLE = 127, 126  # as a shell says it


def main(arguments: Sequence[str]) -> int:
    """Run the command and give its exit code; 128 + n when it died of signal n."""
    command = list(arguments)
    if not command:
        print("usage: python -m paceline.entrypoint COMMAND [ARGUMENT ...]", file=sys.stderr)
        return 2
    try:
        environments = local_environments(os.environ)
    except ValueError as error:
        raise LaunchError(f"the {PREFIX}* variables are not ones that Paceline wrote: {error}") from error
    return _run(command, environments)


def _run(command: list[str], environments: Sequence[Mapping[str, str]]) -> int:
    children: dict[int, subprocess.Popen[bytes]] = {}
    awaited = set[int]()
    told: list[int] = []
    _adopt_orphans()

    def forward(number: int, _: object) -> None:
        told.append(number)
        awaited.update(it for pid in list(children) if (it := behind_shells(pid)) != pid)  # shells end without waiting
        _tell([*children, *awaited], number)

    for number in FORWARDED:
        signal.signal(number, forward)
    try:
        for environment in environments:
            own = {SUPERVISOR: str(os.getpid())}
            child = subprocess.Popen(command, env={**startup.environment(os.environ), **environment, **own})
            children[child.pid] = child
            for early in tuple(told):  # while it was being started
                _tell([child.pid], early)
    except OSError as error:
        print(f"cannot run {command[0]}: {error.strerror}", file=sys.stderr)
        forward(signal.SIGTERM, None)
        return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
    _look_for_stopped(children)
    try:
        return _wait(children, awaited)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _look_for_stopped(children: Mapping[int, "subprocess.Popen[bytes]"]) -> None:
    """From now on end what stays stopped, or say it: `_wait` is interrupted for that."""
    stopped = StoppedProcesses(Timeouts.from_environment(os.environ).stopped)
    told, goes_on = set[int](), _goes_on_without(os.environ)

    def look(*_: object) -> None:
        for pid in stopped.overdue(list(children), time.monotonic()).values():
            if goes_on:
                _tell([pid], signal.SIGKILL)
                error = ProcessStopped(f"process {pid} was stopped (SIGSTOP) for {stopped.seconds:g} s, and was ended")
                failure.write(error, os.environ.get(PREFIX + "TERMINATION_LOG"))
            elif pid not in told:
                told.add(pid)
                print(f"process {pid} is stopped: the training waits until somebody sends it SIGCONT", file=sys.stderr)

    signal.signal(signal.SIGALRM, look)
    signal.setitimer(signal.ITIMER_REAL, LOOK_SECONDS, LOOK_SECONDS)


def _goes_on_without(environment: Mapping[str, str]) -> bool:
    """Whether the training goes on from where it is, or was saved, when this replica is lost."""
    spec = json.loads(environment.get(PREFIX + "SPEC", "{}"))
    alone = environment.get(PREFIX + "ROLE") == "worker" and environment.get(PREFIX + "REPLACED") == "1"
    returns = environment.get(PREFIX + "ROLE") == "coordinator" and spec.get("runPolicy", {}).get("backoffLimit") != 0
    return spec.get("checkpoint") is not None or alone or returns


def _is_learner(environment: Mapping[str, str]) -> bool:
    """Whether the processes are one worker for the servers."""
    spec = environment.get(PREFIX + "SPEC")
    return spec is not None and TrainingSpec.model_validate_json(spec).knobs.learner > 1


def _adopt_orphans() -> None:
    """As process 1 does: what a shell ran is waited for when the shell has ended."""
    with suppress(OSError, AttributeError):  # of another system
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _wait(children: dict[int, subprocess.Popen[bytes]], awaited: set[int]) -> int:
    """Wait for all; when one fails the others are told to end, and its code is the answer.

    `awaited` are what shells ran that were told to end: they may be saving.
    """
    first = 0
    while children or any(Path(f"/proc/{pid}").exists() for pid in awaited):
        try:
            pid, status = os.wait()
        except ChildProcessError:
            break  # another adopts orphans here
        awaited.discard(pid)
        child = children.pop(pid, None)
        if child is None:
            continue  # an orphan that fell to process 1
        code = os.waitstatus_to_exitcode(status)
        child.returncode = code
        code = 128 - code if code < 0 else code
        if code and not first:
            first = code
            if children:
                _tell(children, signal.SIGKILL if _is_learner(os.environ) else signal.SIGTERM)
    return first


def _tell(children: Iterable[int], number: int) -> None:
    """Not by Popen.send_signal, which may reap the child that `_wait` waits for."""
    for pid in list(children):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
