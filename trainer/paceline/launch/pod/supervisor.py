"""Run a replica's processes in its pod, as PID 1.

The supervisor forwards signals, reaps orphans, starts one process per GPU if the replica has several, and exits with
the code of the first process that fails. If the pod restarts in place, it reports that failure to the operator instead,
and starts the processes again for the next attempt.
If the training has storage, it writes their output to the training's record. With
`spec.results`, it keeps their results. If a newer pod takes over that storage, it kills its processes and exits.

An attempt restores the working directory, runs the processes, and stores what they leave. A restart in place keeps the
pod, and with it the node, the image and the GPUs. The operator gives its orders through the pod's annotations, and the
supervisor reports through a connection that the operator keeps open; see `paceline_core/lifecycle/in_place.py`. The
container still exits after a kill for lack of memory, because Kubernetes reports that cause only for a container that
has exited.
"""

import ctypes
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from paceline.base import cgroups, secret_masks
from paceline.base.terminal.standard_streams import say
from paceline.diagnosis.probe import failure
from paceline.diagnosis.probe.failure import KEPT_BYTES
from paceline.launch import startup
from paceline.launch.command import wrapped
from paceline.launch.pod import events_file, operator_link
from paceline.launch.pod.fence_watch import FenceWatch
from paceline.launch.pod.pod_processes import PodProcesses, starts_own_ranks
from paceline.launch.pod.shared_memory import SharedMemory
from paceline.launch.pod_setup import pod_environment, submitted_code
from paceline.launch.processes import shutdown
from paceline.launch.processes.signals import FORWARDED, STOP_SIGNALS, cannot_run
from paceline.launch.results import pod_results, working_directory
from paceline.launch.results.pod_results import PodResults, StoredResults
from paceline.launch.results.result_files import PodState
from paceline.launch.results.unfinished_files import TICK_NANOSECONDS
from paceline.launch.results.working_directory import WorkingDirectory
from paceline_core.errors import LaunchError, PacelineError, ResultsNotSaved
from paceline_core.lifecycle import default_variables, in_place, oldest_release, secret_sources, signatures
from paceline_core.lifecycle.in_place import Exit, RecordState
from paceline_core.lifecycle.launch import PREFIX, ProcessSettings, Role, local_environments
from paceline_core.manifest import record_policy
from paceline_core.manifest.results_policy import HOLD_SECONDS, Outcome

if TYPE_CHECKING:
    from paceline.launch.pod.pod_recorder import PodRecorder

M_MMAP_THRESHOLD = -3  # malloc.h
TERMINATED = 128 + signal.SIGTERM
QUOTED_OUTPUT = 2048  # Bytes that stand in for a missing termination message, as with the kubelet.
BRIEF_HOLD_SECONDS = 10.0  # For a failed pod that the operator learns of only when it exits.


@dataclass(frozen=True)
class AttemptEnd:
    """The end of a pod's processes in one attempt."""

    code: int
    state: PodState = PodState.FAILED
    is_kept: bool = False  # The operator has been told, and the pod waits for its decision.
    was_killed: bool = False  # A signal ended them, possibly in the middle of a write.


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code, or 128 + n if signal n killed it."""
    command = list(arguments)
    if not command:
        print("usage: python -m paceline.entrypoint COMMAND [ARGUMENT ...]", file=sys.stderr)
        return 2
    if operator_link.is_operator_too_old(os.environ):
        say(f"paceline: {oldest_release.OLD_OPERATOR}")
        return 1
    default_variables.restore(os.environ)
    secret_masks.adopt_copies(os.environ)
    pod_environment.complete()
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
        self._is_wrapped = starts_own_ranks(os.environ)
        self._command = wrapped(command) if self._is_wrapped else command
        self._environments = environments
        self._environment = dict(os.environ)  # That of the current attempt.
        self._recorder = _recorder(self._environment, self._report_record)
        self._events = events_file.of_pod(self._environment)
        self._link = operator_link.of_pod(
            self._environment, self._add_events if self._recorder or self._events else None
        )
        self._results: PodResults | None = None  # From the first attempt on.
        self._outcome = ""
        self._is_preparing = False
        self._is_running = False
        self._reporting = threading.Lock()  # Keeps a background thread's report from following the processes' end.
        self._began = time.time_ns() - TICK_NANOSECONDS
        self._shared_memory = SharedMemory(self._environment.get(in_place.SHARED_MEMORY))
        self._oom_kills = cgroups.oom_kills()
        self._processes = PodProcesses(self._environment)
        self._is_terminating = False

    def run(self) -> int:
        """Run attempts until the pod's last one has ended, and return the exit code."""
        shutdown.adopt_orphans()
        _return_freed_buffers()
        for number in FORWARDED:
            signal.signal(number, self._forward)
        ended = self._run_attempt() if self._await_first_start() else AttemptEnd(TERMINATED, PodState.STOPPED)
        while ended.is_kept and self._await_restart():
            ended = self._run_attempt()
        was_kept = ended.is_kept and in_place.KEEPS_FAILED in self._environment  # Its time is over.
        if self._results and not isinstance(self._results, StoredResults) and not was_kept:
            self._hold(self._results, ended)
        if self._link:
            self._link.close()
        if self._events:
            self._events.close()
        if self._recorder:
            self._recorder.close()
        if self._outcome and not ended.code:
            failure.write_results(self._outcome, self._termination_log)
        return ended.code

    @property
    def _termination_log(self) -> str | None:
        return self._environment.get(PREFIX + "TERMINATION_LOG")

    def _forward(self, number: int, _: object) -> None:
        if self._is_preparing and number in STOP_SIGNALS:
            os._exit(128 + number)  # No process runs, and the storage has every file.
        self._is_terminating = self._is_terminating or number in STOP_SIGNALS
        self._processes.forward(number)

    def _run_attempt(self) -> AttemptEnd:
        """Run the processes, and keep what they leave."""
        with closing(FenceWatch()) as fences:
            return self._run_fenced(fences)

    def _run_fenced(self, fences: FenceWatch) -> AttemptEnd:
        variables = self._begin_record() | (self._events.begin() if self._events else {})
        try:
            self._watch_checkpoints(fences)
            variables |= self._prepare_results(fences)
        except (PacelineError, OSError) as error:
            return self._fail(error)
        processes = self._processes
        inherited = submitted_code.activated(self._environment)
        inherited = (inherited if self._is_wrapped else startup.environment(inherited)) | variables
        if key := inherited.pop(signatures.KEY_VARIABLE, ""):  # A script may store its environment beside the caches.
            inherited[signatures.PROFILE_KEY_VARIABLE] = signatures.profile_key(key)
        environments = [{**inherited, **own} for own in self._environments]
        try:
            processes.start(
                self._command,
                environments,
                captures=bool(self._recorder or self._results or self._link or secret_sources.VARIABLE in inherited),
                on_lines=self._recorder.add_lines if self._recorder else None,
            )
        except OSError as error:
            processes.forward(signal.SIGTERM)
            ended = AttemptEnd(cannot_run(self._command, error))
            self._record_error(ended.code, f"{self._command[0]} cannot be run: {error.strerror}")
            return self._save(ended, "")
        self._is_running = True
        cause = processes.wait(
            self._link.order_to_stop if self._link else lambda: None,
            lambda: bool(fences.error),
            self._link.report_saving if self._link else lambda _: None,
        )
        code = cause.code if cause else 0
        with self._reporting:
            self._is_running = False
        if superseded := fences.error:
            shutdown.end_descendants()
            return self._fail(superseded)
        was_terminated = self._is_terminating or processes.was_ordered
        if self._recorder:
            self._recorder.end(code, was_terminated, cause)
        needs_decision = self._results or in_place.KEEPS_FAILED in self._environment
        if code and needs_decision and self._link:  # Only the operator knows whether this failure is the last.
            self._link.await_operator(lambda: self._is_terminating)
        may_stay = (code != 0 or processes.was_ordered) and self._can_stay()
        # A process that the script left behind would change files while they are stored.
        is_alone = (may_stay or self._results is not None) and shutdown.end_descendants()
        ended = self._describe(code, was_terminated, is_kept=may_stay and is_alone)
        outputs = (child.output for child in processes.children if cause and child.name == cause.replica)
        message = self._termination_message() or "".join(output.tail(QUOTED_OUTPUT) for output in outputs)
        if not ended.is_kept:
            ended = self._save(ended, message)
        if self._link and ended.is_kept:  # Report first, or the pods that fail because of this one would be blamed.
            own_end = Exit(
                code=code, message=message, was_ordered=processes.was_ordered, needs_new_pod=self._would_start_apart()
            )
            self._link.report(own_end, Outcome.TRANSFERRING if isinstance(self._results, StoredResults) else "")
            ended = self._save(ended, message)
        return ended

    def _fail(self, error: Exception) -> AttemptEnd:
        """End the pod with this error. It stores nothing more, and waits for no restart."""
        failure.write(error, self._termination_log)
        say(f"paceline: {error}")
        self._record_error(1, str(error))
        return AttemptEnd(1)

    def _begin_record(self) -> dict[str, str]:
        """Begin this attempt's part of the record, and return the variables for the processes."""
        with suppress(LaunchError):  # The pod's process reports the same error.
            if self._recorder and (launch := ProcessSettings.from_environment(self._environment)):
                return self._recorder.begin(launch)
        return {}

    def _record_error(self, code: int, message: str) -> None:
        """Record that the pod fails because of an error of its own."""
        if self._recorder:
            self._recorder.fail(code, secret_masks.masked(message))

    def _add_events(self, text: bytes) -> None:
        if self._events:
            self._events.update(text)
        if self._recorder:
            self._recorder.add_events(text)

    def _report_record(self, state: RecordState) -> None:
        if self._link:
            self._link.report_record(state)

    def _describe(self, code: int, was_terminated: bool, is_kept: bool) -> AttemptEnd:
        is_worker = self._environment.get(PREFIX + "ROLE") == Role.WORKER
        if not (was_terminated and (code or is_worker)):
            return AttemptEnd(code, PodState.FAILED if code else PodState.SUCCEEDED, is_kept, code > 128)
        # Some scripts exit with 0 when they are interrupted, and the pod must not look as if it had succeeded.
        must_fail = self._processes.was_ordered or isinstance(self._results, StoredResults)
        return AttemptEnd(code or (TERMINATED if must_fail else 0), PodState.STOPPED, is_kept, code > 128)

    def _watch_checkpoints(self, fences: FenceWatch) -> None:
        """Start watching the fence of the checkpoints, before any process looks for one. Raises Superseded."""
        try:
            launch = ProcessSettings.from_environment(self._environment)
        except LaunchError:
            return  # The pod's process reports the same error.
        self._is_preparing = True
        try:
            if launch is not None:
                fences.watch_checkpoints(launch)
        finally:
            self._is_preparing = False

    def _prepare_results(self, fences: FenceWatch) -> dict[str, str]:
        """Restore the working directory, and return the variables for the processes."""
        if PREFIX + "RESULTS" not in self._environment or not (
            launch := ProcessSettings.from_environment(self._environment)
        ):
            return {}
        self._is_preparing = True
        self._report_results(Outcome.TRANSFERRING)
        try:
            self._results = self._results or pod_results.of_pod(
                launch,
                pod_results.policy_of(self._environment),
                is_terminating=lambda: self._is_terminating,
                on_change=self._report_progress,
            )
            variables = self._results.begin(launch) if self._results else {}
            if isinstance(self._results, StoredResults):
                fences.watch(self._results.fence, launch.timeouts.fence)
            return variables
        finally:
            self._is_preparing = False
            self._report_results("")

    def _save(self, ended: AttemptEnd, message: str) -> AttemptEnd:
        """Store the results, if there is storage. A pod that cannot do that fails."""
        if not isinstance(self._results, StoredResults):
            return ended
        self._report_results(Outcome.TRANSFERRING)
        try:
            self._report_results(self._results.save(ended.state, ended.was_killed, message))
        except ResultsNotSaved as error:
            self._report_results(Outcome.UPLOAD_FAILED)
            if not ended.code:
                failure.write(error, self._termination_log)
            say(f"paceline: {error}")
            if not ended.code:
                self._record_error(1, str(error))
            return AttemptEnd(ended.code or 1, ended.state)
        return ended

    def _hold(self, results: PodResults, ended: AttemptEnd) -> None:
        """Wait for the client to fetch the results, unless the training continues without this pod."""
        link = self._link

        def is_interrupted() -> bool:
            return self._is_terminating or bool(link and not link.is_released and link.order_to_stop() is not None)

        if ended.state is not PodState.SUCCEEDED and is_interrupted():
            return
        is_final = ended.state is PodState.SUCCEEDED or bool(link and link.is_released)
        self._report_results(Outcome.TRANSFERRING)
        seconds = HOLD_SECONDS if is_final else BRIEF_HOLD_SECONDS
        self._report_results(results.hold(ended.state, seconds, is_interrupted))

    def _report_results(self, outcome: str) -> None:
        self._outcome = outcome
        if self._link:
            self._link.report(results=outcome)

    def _report_progress(self, outcome: str, details: str) -> None:
        with self._reporting:
            if self._link and (self._is_running or outcome == Outcome.RETRYING):
                self._link.report(results=outcome, details=secret_masks.masked(details))

    def _would_start_apart(self) -> bool:
        """Return True if the script may resume from a file of its own that the other pods lack."""
        try:
            launch = ProcessSettings.from_environment(self._environment)
            folder = Path.cwd()
        except (LaunchError, OSError):
            return False
        if launch is None or launch.role is not Role.WORKER or launch.spec.workers.replicas == 1:
            return False
        has_checkpoints = launch.spec.checkpoint is not None and not launch.spec.checkpoint.optional
        if has_checkpoints or isinstance(self._results, StoredResults) or working_directory.volume_of(folder):
            return False
        return WorkingDirectory(folder, pod_results.policy_of(self._environment).exclude).has_changed_since(self._began)

    def _can_stay(self) -> bool:
        """Return True if a restart may follow. Only a container that exits is reported as out of memory."""
        is_healthy = not self._is_terminating and cgroups.oom_kills() == self._oom_kills
        return is_healthy and self._link is not None and self._link.may_restart()

    def _termination_message(self) -> str:
        with suppress(KeyError, OSError):
            return Path(self._environment[PREFIX + "TERMINATION_LOG"]).read_text(errors="replace")[-KEPT_BYTES:]
        return ""

    def _await_first_start(self) -> bool:
        """Wait for the next attempt if this is a standby pod. Return False if none comes."""
        if self._link is None:
            return True
        if self._link.order_to_stop():
            say("paceline: waiting for the other pods' processes to stop")
        order = self._link.await_first_start(lambda: self._is_terminating)
        if order is not None and order.variables:
            self._environment = order.applied_to(self._environment)
            self._processes = PodProcesses(self._environment)
        return order is not None and not self._is_terminating

    def _await_restart(self) -> bool:
        """Wait for the order to start the next attempt, and prepare for it. Return False if none comes."""
        order = self._link.await_restart(lambda: self._is_terminating) if self._link else None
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


def _recorder(environment: Mapping[str, str], on_state: Callable[[RecordState], None]) -> "PodRecorder | None":
    """Return the pod's recorder, or None if it writes no record. Only a pod with storage imports that code."""
    if record_policy.VARIABLE not in environment:
        return None
    from paceline.launch.pod import pod_recorder

    return pod_recorder.of_pod(environment, on_state)


def _return_freed_buffers() -> None:
    """Keep glibc from holding on to the buffers of transfers in each thread, at the cost of the pod's memory limit."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 128 << 10)
