"""Monitor the processes of one attempt of a run until they exit.

`run.py` calls `wait_for_exit`, then `prepare_restart`, and `conclude` if no attempt follows. While it waits, `_failed`
makes these checks on every tick. Each removes a reason for which a later one would take an exit for a failure.

1. Kill processes that stay stopped, and those that `--kill` names. From then on they look like any killed process.
2. Excuse the exits that cost nothing: a replacement that has nothing left to do, and a kill after the script's end.
3. Replace a lost coordinator, before any worker, because it is asked whether a worker can be replaced.
4. Replace lost workers, if the failure table says so.
5. If a failure is left, let the others fail for a moment, because a victim can exit before the process that it lost.
   The table then names the root cause, and the attempt ends.
6. Only without any failure, check the limits and the exits with code 0, which may just be consequences.

A status that cannot be fetched is no failure. The last one is kept, and no worker is replaced without a current one.
"""

import json
import signal
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from paceline.base.terminal import slow_work
from paceline.diagnosis.reports.sources import local_process
from paceline.launch.local.display import Display
from paceline.launch.local.failures import explained, runner_failure
from paceline.launch.local.machine_log import MachineLog
from paceline.launch.local.replica import Replica
from paceline.launch.local.restarts import RunHistory
from paceline.launch.local.run_processes import Interrupts, RunProcesses
from paceline.launch.local.run_result import ResultWriter
from paceline.launch.processes.stopped import StoppedProcesses
from paceline.training.checkpoint.manifest import CheckpointTooNew
from paceline_core.errors import CheckpointDamaged, SpecError, StoreRefused, StoreUnreachable
from paceline_core.failures import launcher_hints, stalls
from paceline_core.failures.ends import End
from paceline_core.failures.policy import Action, FailureVerdict, rule_of
from paceline_core.lifecycle import recovery
from paceline_core.lifecycle.limits import START, Limit, words
from paceline_core.result import Failure
from paceline_core.status import Status

TICK_SECONDS = 0.1
POLL_SECONDS = 0.5
# After an attempt's first minute, the workers report less often, and each status costs the control server an analysis.
EARLY_SECONDS = 60.0
LATER_POLL_SECONDS = 2.0
STATUS_SECONDS = 5.0  # Timeout for the control server to report whether a worker can be replaced individually.
FIRST_STATUS_SECONDS = 60.0  # The same timeout while the control server is starting, measured from its start.
# Timeouts for the servers to exit after the last worker. The longer one applies if all workers joined, because the
# servers then have weights to write.
UNJOINED_SECONDS = 60.0
SAVING_SECONDS = 3600.0
SUMMARY_SECONDS = 5.0  # The same with the launcher Command, whose coordinator only adds a summary.
NEVER_JOINED = "exited without calling paceline.distribute(): add the call to the script"
NEVER_JOINED_RING = (
    "exited without joining the other workers, so they did not train together: a script joins through "
    "torch.distributed.init_process_group() with the env:// rendezvous, or through paceline.distribute(). On CPUs, "
    "Trainer and Accelerator need use_cpu=True or cpu=True if the script imports paceline. "
    f"{launcher_hints.USE_COMMAND}"
)
UNMEASURED = "the command continues without being measured"
EXIT_NOT_REPORTED = (
    "exited with code 0 without reporting that it finished: os._exit() and os.exec*() skip Python's exit handlers; "
    "let the script return, or call sys.exit()"
)


class RunMonitor:
    """The monitor of one attempt. It polls the status and detects failures, interrupts and exceeded limits.

    The main thread watches the processes and decides. The `status` thread fetches /status and shows the progress.
    """

    def __init__(self, history: RunHistory, processes: RunProcesses, display: Display, interrupts: Interrupts) -> None:
        self._history = history
        self._request = history.request
        self._processes = processes
        self._display = display
        self._interrupts = interrupts
        self._status: dict[str, Any] | None = None
        self._began = time.monotonic()  # Start of the attempt, or of the latest replacement coordinator.
        self._polled = 0.0  # When the request for the latest status was sent.
        self._over = threading.Event()
        self._failure: Failure | None = None
        self._verdict: FailureVerdict | None = None  # None for a failure that the runner itself has detected.
        self._renewal_error: str | None = None  # The latest certificate renewal error.
        self._display_error = ""  # The latest error from displaying progress.
        self._stopped = StoppedProcesses(self._request.timeouts.stopped)
        self._awaits_first_worker = True

    @property
    def _runs_command(self) -> bool:
        return self._request.training.spec.runs_command

    def wait_for_exit(self) -> None:
        """Block until every process has exited or has been stopped."""
        poller = threading.Thread(target=self._poll, name="status", daemon=True)
        poller.start()
        try:
            while not self._interrupts.count:
                # Check this first, because `_failed` may miss a process that exits while it runs.
                over = self._have_ended()
                if self._failed() or (over and self._have_ended()):
                    break
                self._renew_certificates()
                self._warn_if_nobody_joins()
                if self._status is None:  # The poller cannot do this: a request to a starting process takes seconds.
                    self._display.waits()
                self._rest()
            if not self._have_ended():
                self._stop()
        finally:
            self._over.set()
            poller.join(POLL_SECONDS + 2)

    def show_lines(self, name: str, lines: Sequence[str]) -> None:
        """Show lines of a process's output, and keep their warnings for the summary."""
        for line in lines:
            self._history.warnings.add_line(line)
        self._display.lines(name, lines)

    def _rest(self) -> None:
        """Sleep until the next poll, but return after one tick if something needs attention, such as an exit."""
        until = time.monotonic() + self._poll_seconds()
        while time.monotonic() < until:
            time.sleep(TICK_SECONDS)
            has_exit = any(replica.code() is not None for replica in self._processes.replicas)
            if has_exit or self._interrupts.count or self._status is None or self._history.kills.remain():
                return

    def _poll_seconds(self) -> float:
        return POLL_SECONDS if time.monotonic() < self._began + EARLY_SECONDS else LATER_POLL_SECONDS

    def _have_ended(self) -> bool:
        return all(replica.code() is not None for replica in self._processes.replicas)

    def _renew_certificates(self) -> None:
        problem = self._processes.renew_certificates()
        if problem and problem != self._renewal_error:
            self._display.note(problem)
        self._renewal_error = problem

    def _warn_if_nobody_joins(self) -> None:
        """Warn once after the start timeout, which the processes count only from when they join."""
        limit = Limit(self._request.training.spec.run_policy.start_timeout_seconds, START)
        status = self._status
        if status is None or not self._awaits_first_worker:
            return
        if len(status["missing"]) < len(status["workers"]) or status.get("launcher_warning"):
            self._awaits_first_worker = False
        elif self._polled > self._began + limit:
            self._awaits_first_worker = False
            nobody = launcher_hints.NOBODY_JOINED.format(limit=words(limit))
            self._display.note(f"warning: {launcher_hints.NO_RANK if self._runs_command else nobody}")

    def _stop(self) -> None:
        """Stop the processes. An interrupted run with checkpointing saves a checkpoint first."""
        spec = self._request.training.spec
        if (spec.checkpoint is not None or spec.run_policy.keep_progress) and self._interrupts.count:
            self._display.note(
                "saving a checkpoint after the next update, then stopping; press Ctrl-C again to stop immediately"
            )
        self._processes.stop(self._interrupts, self._history.is_unmodified)

    def prepare_restart(self) -> bool:
        """Prepare a full restart and return True, or return False if there will be no further attempt."""
        failure = self._failure
        verdict = self._verdict
        if self._interrupts.count or failure is None or verdict is None or verdict.action is not Action.RESTART:
            return False
        try:
            with slow_work.announce("reading the checkpoints", self._display.note):
                status = self._last_status()
                message = self._history.prepare_restart(verdict, failure.explanation, status, self._interrupts.once)
            self._display.note(message)
        except OSError as error:
            self._failure = runner_failure("paceline", f"{self._request.folder} cannot be written: {error}")
        except CheckpointDamaged as error:
            self._failure = runner_failure(failure.replica, f"{failure.message}; all checkpoints are corrupt: {error}")
        except (StoreUnreachable, StoreRefused, CheckpointTooNew) as error:
            why = f"{failure.message}; and checkpoints cannot be read: {error}"
            self._failure = runner_failure(failure.replica, why)
        else:
            return True
        return False

    def fail(self, message: str) -> None:
        """Record a failure that rules out a restart."""
        self._failure = runner_failure("paceline", message)
        self._verdict = None

    def conclude(self) -> int:
        """Write result.json, display the result and return the exit code."""
        status = self._last_status()
        if status:
            self._show_progress(status)
        return ResultWriter(self._history, self._display, self._interrupts, self._failure).write(status or {})

    def _failed(self) -> bool:
        """Replace lost processes where possible. If a failure ends this attempt, record it and return True."""
        replicas = self._processes.replicas
        self._stopped.check(replicas, lambda child: self._history.kills_stopped(child.is_worker), self._display.note)
        kills = self._history.kills
        for name in kills.due():
            target = next(candidate for candidate in replicas if candidate.name == name)
            target.kill("was killed by --kill")
            for other in self._together(target):
                kills.share_delay(name, other.name)
        if self._runs_command:
            return self._command_failed()
        for replica in replicas:
            if replica.is_worker and self._is_unneeded(replica):
                replica.kill("is no longer needed, because the other workers have finished training")
                self._display.note(replica.mark_done(needless=True))
        # A process that exits after this point is handled on the next call.
        ended = [each for each in replicas if each.code() and not kills.delays_replacement(each.name)]
        for replica in ended:
            if replica not in replicas:
                continue  # It was already replaced along with another member of its learner.
            if replica.end().is_killed and self._was_done(replica):
                self._display.note(replica.mark_done())
            else:
                self._replace_alone(replica)
        is_crash = any(each.code() for each in ended if each in replicas)
        if any(r.code() and r not in ended and self._is_replaceable(r) for r in replicas if not r.is_worker):
            return False  # The coordinator was lost just now, so it could not answer about a worker.
        self._failure = self._failure or (self._crash() if is_crash else None) or self._check_run()
        return self._failure is not None

    def _command_failed(self) -> bool:
        """Return True if the attempt has failed under the launcher Command, where only the pods' exit codes count."""
        coordinator, *pods = self._processes.replicas
        if all(pod.code() == 0 and time.monotonic() > (pod.ended or 0.0) + SUMMARY_SECONDS for pod in pods):
            coordinator.exit_is_harmless = True
            coordinator.signal(signal.SIGKILL if coordinator.was_signaled else signal.SIGTERM)
        elif coordinator.code() and self._history.judge(self._ends([coordinator])).action is Action.CONTINUE:
            has_timeout = self._request.training.spec.run_policy.stall_timeout_seconds is not None
            effect = f"{UNMEASURED}; {stalls.CANNOT_APPLY}" if has_timeout else UNMEASURED
            self._display.note(f"{coordinator.name}: {coordinator.end().message}; {effect}")
            coordinator.exit_is_harmless = True
        self._failure = self._failure or self._crash() or self._check_limits()
        return self._failure is not None

    def _ends(self, replicas: list[Replica]) -> list[End]:
        """Return the records of those of the processes that have failed by themselves."""
        ends = (replica.end() for replica in replicas if replica.code() and not replica.was_signaled)
        return [replace(end, only_measures=self._runs_command and not end.is_worker) for end in ends]

    def _together(self, replica: Replica) -> list[Replica]:
        """Return the processes that are lost and replaced as a unit with `replica`: its learner, or only itself."""
        size = self._request.training.spec.knobs.learner
        workers = (other for other in self._processes.replicas if other.is_worker)
        return [r for r in workers if r.ordinal // size == replica.ordinal // size] if replica.is_worker else [replica]

    def _replace_alone(self, replica: Replica) -> None:
        """Replace a process that has failed, if the failure table says so."""
        lost = self._together(replica)
        ends = self._ends(lost)
        verdict = self._history.judge(ends, lambda _: self._is_replaceable(replica)) if ends else None
        if verdict is None or verdict.action is not Action.REPLACE:
            return
        self._display.note(self._history.replaced(verdict, self._status))
        if not replica.is_worker:
            self._began = time.monotonic()
        try:
            for member in lost:
                self._processes.start_replacement(member, self.show_lines)
        except SpecError as error:  # Another process has taken the coordinator's port.
            self._failure = runner_failure(replica.name, str(error))
            self._verdict = self._history.judge([End(replica.name, message=str(error), is_killed=True)])

    def _is_replaceable(self, replica: Replica) -> bool:
        """Return True if the other processes can continue without this one, or can wait for its replacement."""
        spec = self._request.training.spec
        replicas = self._processes.replicas
        workers = [other for other in replicas if other.is_worker]
        if not replica.is_worker:
            are_replaced = all(end.is_killed and spec.replaces_alone for end in self._ends(workers))
            return spec.replaces_coordinator and are_replaced and any(worker.code() is None for worker in workers)
        if not spec.replaces_alone or spec.run_policy.backoff_limit == 0 or self._request.replay is not None:
            return False
        status = self._fetch_status() or {}
        have_snapshots = (each["worker"] for each in status.get("workers", ()) if each.get("kept_step") is not None)
        servers_run = all(other.is_worker or other.code() is None for other in replicas)
        return recovery.replaces_worker_alone(
            spec,
            # If a snapshot is needed, a server that has exited reports none.
            servers_continue=spec.knobs.replacement_resumes_step or (servers_run and not status.get("servers_end")),
            peer_runs=lambda: any(worker.code() is None for worker in workers),
            has_snapshot=lambda: replica.ordinal in have_snapshots,
        )

    def _was_done(self, replica: Replica) -> bool:
        if not replica.is_worker:
            return self._request.training.spec.ring and all(
                r.code() == 0 for r in self._processes.replicas if r.is_worker
            )
        status = self._fetch_status() or self._last_status() or {"workers": ()}
        return any(worker["worker"] == replica.ordinal and worker.get("done") for worker in status["workers"])

    def _is_unneeded(self, replica: Replica) -> bool:
        """Return True if this is a replacement, or is due for one, but the others have already finished training."""
        servers = [other.code() for other in self._processes.replicas if not other.is_worker]
        own = (end for end in self._ends([replica]) if end.has_reported and not end.is_victim)
        replaces = replica.start.is_replacement or any(rule_of(end).action is Action.REPLACE for end in own)
        if any(code != 0 for code in servers) or not replaces:
            return False
        workers = (self._last_status() or {}).get("workers", ())
        done = any(
            worker["worker"] == replica.ordinal and worker["done"] and worker["state"] != "finished"
            for worker in workers
        )
        return done and not replica.exit_is_harmless and replica.code() != 0

    def _crash(self) -> Failure | None:
        replicas = [each for each in self._processes.replicas if each.is_worker or not self._runs_command]
        if not any(r.code() for r in replicas):
            return None
        noticed = time.monotonic()
        settled = noticed + self._request.timeouts.settle
        while time.monotonic() < settled and not self._interrupts.count and any(r.code() is None for r in replicas):
            time.sleep(TICK_SECONDS)
        for replica in replicas:
            if replica.code():
                replica.output.drain(1)
        status = (self._fetch_status() if self._runs_command else None) or self._last_status()
        self._history.observe(status)
        known = Status.from_json(status) if status else Status(workers=())
        steps = {worker.name: worker.step for worker in known.workers}
        # An unmodified script's worker counts from its own start.
        first = known.progress.first_step if known.progress and known.native and not self._runs_command else 0
        ends = [
            replace(end, step=first + end.step if end.step else steps.get(end.replica)) for end in self._ends(replicas)
        ]
        if not ends:
            return None
        self._history.events.note_failure(noticed)
        self._verdict = self._history.judge(ends)
        cause = self._verdict.cause
        has_joined = status and not known.missing
        hint = None if has_joined else self._processes.launcher_hint(cause)
        return explained(self._verdict, replicas, known, self._runs_command, self._history.warnings.messages(), hint)

    def _check_run(self) -> Failure | None:
        if (exceeded := self._check_limits()) is not None:
            return exceeded
        silent = self._unreported_exit()
        if silent is not None:
            return self._await_failure() or silent
        return self._servers_linger()

    def _check_limits(self) -> Failure | None:
        replicas = self._processes.replicas
        for replica in replicas:
            if problem := replica.output.log_problem:
                return runner_failure("paceline", f"the log of {replica.name} cannot be written: {problem}")
        limit = self._request.training.spec.run_policy.active_deadline_seconds
        if limit and self._history.seconds() > limit:
            text = f"the training took longer than spec.runPolicy.activeDeadlineSeconds, {limit:g} s"
            return runner_failure("paceline", text)
        return None

    def _await_failure(self) -> Failure | None:
        """Wait for another process to fail, and return that failure.

        A failed server keeps answering requests for a few seconds before it exits.
        """
        limit = time.monotonic() + self._request.timeouts.refusal + self._request.timeouts.settle
        replicas = self._processes.replicas
        while time.monotonic() < limit and not self._interrupts.count and not any(r.code() for r in replicas):
            time.sleep(TICK_SECONDS)
        return self._crash()

    def _unreported_exit(self) -> Failure | None:
        """Return a failure if a worker exited with code 0, but a later status does not show it as finished."""
        for replica in self._processes.replicas:
            if not replica.is_worker or replica.code() != 0 or replica.ended is None or self._status is None:
                continue
            states = {w["worker"]: w["state"] for w in self._status["workers"]}
            state = states[replica.ordinal] if replica.ended < self._polled else "finished"
            if state == "waiting" and self._processes.in_place:
                continue  # It reported to the previous coordinator.
            if state != "finished":
                never_joined = NEVER_JOINED_RING if self._request.training.spec.ring else NEVER_JOINED
                return runner_failure(replica.name, never_joined if state == "waiting" else EXIT_NOT_REPORTED)
        return None

    def _servers_linger(self) -> Failure | None:
        ends = [
            r.ended for r in self._processes.replicas if r.is_worker and r.code() is not None and r.ended is not None
        ]
        workers = sum(r.is_worker for r in self._processes.replicas)
        if len(ends) == workers and self._processes.in_place and self._kill_unused_coordinator():
            return None
        limit = SAVING_SECONDS if self._status and not self._status["missing"] else UNJOINED_SECONDS
        if len(ends) == workers and time.monotonic() - max(ends) > limit:
            names = ", ".join(r.name for r in self._processes.replicas if r.code() is None)
            return runner_failure(names, f"did not exit within {limit:g} s after the last worker")
        return None

    def _kill_unused_coordinator(self) -> bool:
        """Kill the replacement coordinator and return True if no worker has connected to it.

        In that case, all workers had already reported their exit to the lost coordinator.
        """
        status = self._fetch_status()
        all_missing = status is not None and len(status["missing"]) == len(status["workers"])
        for replica in self._processes.replicas if all_missing else ():
            if not replica.is_worker:
                replica.signal(signal.SIGKILL)
        return all_missing

    def _poll(self) -> None:
        machine = MachineLog(self._request.folder)
        while not self._over.wait(self._poll_seconds()):
            requested_at = time.monotonic()
            machine.sample(
                {replica.name: replica.process.pid for replica in self._processes.replicas if replica.ended is None}
            )
            try:
                status = local_process.get(self._processes.status_url)
            except local_process.NoAnswer:
                continue  # The server has not started yet or has already exited.
            if self._processes.in_place and len(status["missing"]) == len(status["workers"]):
                continue  # The workers will reconnect soon or have already exited.
            self._status = status
            self._polled = requested_at
            self._history.observe(status)
            self._history.events.book(status)
            if status["version"]:
                self._history.kills.updated()
            self._show_progress(status)

    def _fetch_status(self) -> dict[str, Any] | None:
        """Fetch the control server's current status. Return None if a server has exited or the request times out."""
        servers = [r for r in self._processes.replicas if not r.is_worker]
        limit = time.monotonic() + STATUS_SECONDS
        if self._polled < self._began:
            limit = max(limit, self._began + FIRST_STATUS_SECONDS)
        while time.monotonic() < limit and not self._interrupts.count and all(r.code() is None for r in servers):
            try:
                status: dict[str, Any] = local_process.get(self._processes.status_url)
                return status
            except local_process.NoAnswer:
                time.sleep(TICK_SECONDS)
        return None

    def _show_progress(self, status: dict[str, Any]) -> None:
        """Display progress. A display error must not stop the run or its monitoring."""
        try:
            self._display.progress(status)
        except Exception as error:
            if str(error) != self._display_error:
                self._display_error = str(error)
                self._display.note(f"the progress cannot be shown: {error!r}")

    def _last_status(self) -> dict[str, Any] | None:
        """Return the status that the control server wrote on exit, or else the last one polled."""
        try:
            status: dict[str, Any] = json.loads((self._request.folder / "status.json").read_text())
        except (OSError, ValueError):
            return self._status
        return status
