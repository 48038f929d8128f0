"""Start a run's processes together, stop them in order, and make sure that none outlives the run."""

import fcntl
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from paceline.base import cgroups, running_saves
from paceline.base.files.buffering_log import retry_on_full_disk
from paceline.diagnosis.probe.failure import read as read_failure
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline.launch import startup
from paceline.launch.command import PRIVATE_FOLDER, wrapped
from paceline.launch.local import ports
from paceline.launch.local.certificates import RunCertificates
from paceline.launch.local.gpus import gpus, gpus_of, own_nccl_host
from paceline.launch.local.preflight import ARRIVALS, Request
from paceline.launch.local.replica import Replica, ShowLines, Start
from paceline.launch.processes import held_stop, orphan_killer, tree
from paceline_core.errors import SpecError
from paceline_core.failures import launcher_hints, world_size
from paceline_core.failures.ends import BATCH_NEEDED, End
from paceline_core.lifecycle import command_variables, devices, limits, recovery
from paceline_core.lifecycle.launch import LOG_FOLDER, SUPERVISOR, ProcessSettings, Role, replicas
from paceline_core.lifecycle.signatures import PROFILE_KEY_VARIABLE
from paceline_core.spec import Transport

Ports = Mapping[tuple[str, str], int]  # (purpose, replica name) -> port
# Socket purposes, named after their command-line options.
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
LISTEN = "port"
METRICS = "metrics-port"
WRITE_HINT = "set TMPDIR to a folder with free space"


class RunProcesses:
    """The processes of one attempt of a run, with their sockets, credentials and orphan killer.

    `before` holds the previous attempt's listening and metrics ports, which are reused. Writes are retried on a full
    disk unless `is_over` returns True.
    """

    def __init__(
        self, request: Request, umask: int, before: Ports | None = None, is_over: Callable[[], bool] = lambda: True
    ) -> None:
        self._is_over = is_over
        self._umask = umask  # For the user's script only; the servers' files are private to the user.
        self.request = request
        self.spec = request.training.spec
        self.training_id = secrets.token_hex(16)
        self.profile_key = secrets.token_hex(32)
        self._began = time.time()
        self.replicas: list[Replica] = []
        self._members = replicas(self.spec)
        self._listeners: dict[str, socket.socket] = {}
        self._metrics: dict[str, socket.socket] = {}
        self._orphan_killer: subprocess.Popen[str] | None = None
        self._incarnations: Counter[str] = Counter()  # Restarts per replica.
        self.gpus = gpus(os.environ | request.variables)
        self.shares_gpus = 0 < len(self.gpus) < self.spec.world_size
        self._bind(before or {})
        self._rendezvous = f"{ports.HOST}:{ports.unused_port()}" if self.spec.runs_command else ""
        self.ports = {(kind, name): socket_.getsockname()[1] for kind, name, socket_ in self._sockets()}
        role, first = self._members[0]
        self.addresses = {name: ports.address(s) for name, s in self._metrics.items()}  # Metrics addresses.
        self.status_url = f"http://{self.addresses[f'{role}-{first}']}/status"  # Reports the training's progress.
        self._private = _private_folder(is_over)
        self._kept = _keep(self._private)
        name = request.training.metadata.name
        secure = self.spec.security.transport is Transport.TLS
        self._certificates = RunCertificates(self._private, name, self._listeners, self.spec) if secure else None

    @property
    def in_place(self) -> bool:
        """Return True if the coordinator is a replacement for a lost one."""
        return any(
            self._incarnations[f"{role}-{ordinal}"] for role, ordinal in self._members if role is not Role.WORKER
        )

    def launcher_hint(self, end: End) -> str | None:
        """Return a hint if a worker failed before joining because of the way Paceline launched it, or else None."""
        if self.spec.runs_command:
            return world_size.hint(self.spec, end, end.traceback)
        if not self.spec.ring:
            return None
        output = f"{end.message}\n{end.traceback}"
        hides_gpus = len(self.gpus) > 1 and self.spec.world_size > 1
        return launcher_hints.before_joining(output, hides_gpus, self.ports[LISTEN, f"{Role.COORDINATOR}-0"])

    def metrics(self) -> dict[str, str]:
        """Return each process's metrics URL."""
        return {name: f"http://{address}/metrics" for name, address in self.addresses.items()}

    def start(self, show: ShowLines) -> None:
        """Start the orphan killer, then every process."""
        command = [sys.executable, "-I", "-S", orphan_killer.__file__, self.training_id, str(self._private)]
        self._orphan_killer = subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True)
        self._write_credentials()
        for role, ordinal in self._members:
            replica = Replica(self._plan(role, ordinal), show)
            self.replicas.append(replica)
            self._notify_orphan_killer(str(replica.process.pid))
        for _, _, listener in self._sockets():
            listener.close()  # The children have inherited them.

    def start_replacement(self, replica: Replica, show: ShowLines) -> None:
        """Start a replacement for a killed worker or coordinator.

        Raises SpecError if the coordinator's port is now taken, because the workers know only that port.
        """
        tree.send(-replica.process.pid, signal.SIGKILL)  # Kill any children that it left behind.
        self._notify_orphan_killer(f"-{replica.process.pid}")  # Its PID may be reused soon.
        replica.output.drain(1)
        name = replica.name
        # The other members of a lost learner were killed just now, so they may have no exit code yet.
        if read_failure(replica.start.failure).get("kind") == BATCH_NEEDED:
            self.request = replace(self.request, needs_dry_runs=True)
        (self._private / f"{name}.json").unlink(missing_ok=True)
        shutil.rmtree(self._log_folder(name), ignore_errors=True)
        self._incarnations[name] += 1
        if name in self._listeners:
            (self.request.folder / "status.json").unlink(missing_ok=True)  # Left by a coordinator that got SIGTERM.
            self._listeners[name] = ports.bind(self.ports[LISTEN, name], "--port")
        self._metrics[name] = ports.rebind(self.ports[METRICS, name])
        role = Role.WORKER if replica.is_worker else Role.COORDINATOR
        plan = replace(self._plan(role, replica.ordinal), is_replacement=True)
        self.replicas[self.replicas.index(replica)] = replacement = Replica(plan, show)
        self._notify_orphan_killer(str(replacement.process.pid))
        for listener in (self._metrics[name], self._listeners.get(name)):
            if listener is not None:
                listener.close()

    def renew_certificates(self) -> str | None:
        """Renew the certificates if that is due. Return an error message on failure."""
        return self._certificates.renew() if self._certificates else None

    def stop(self, interrupts: "Interrupts", is_unmodified: bool) -> None:
        """Stop the workers and then the servers, which write their state. A second Ctrl-C kills them immediately.

        A run that was interrupted or hit its deadline waits for its checkpoint. An unmodified script may save in its
        own handler, even after a peer has failed. Servers may need time to write large weights, or to save a lost
        server's shard that they replicate. A save that is being written always gets the grace period.
        """
        has_failed = any(r.code() and not (r.held and r.held.is_agreed()) for r in self.replicas)
        may_save = is_unmodified or interrupts.once() or not has_failed
        worker_timeout = recovery.worker_grace(self.spec, self.request.timeouts, may_save=may_save)
        if has_failed:
            worker_timeout = min(worker_timeout, recovery.survivor_grace(self.spec))
            for held in filter(None, (replica.held for replica in self.replicas)):
                held.cancel()
        server_timeout = max(self.request.timeouts.server_exit, self.spec.grace_seconds)
        for is_worker, limit in ((True, worker_timeout), (False, server_timeout)):
            group = [r for r in self.replicas if r.is_worker is is_worker and r.code() is None]
            for replica in group:
                replica.signal(signal.SIGTERM)
            began = time.monotonic()
            while not interrupts.twice() and any(r.is_left() for r in group):
                is_saving = sum(replica.is_saving() for replica in group)
                if time.monotonic() >= began + (max(limit, self.spec.grace_seconds) if is_saving else limit):
                    break
                time.sleep(0.05)
                for replica in group:
                    replica.release_signal()
            for replica in group:
                if replica.is_left():
                    replica.signal(signal.SIGKILL)

    def close(self) -> None:
        """Kill any remaining processes of the run, and remove its credentials."""
        groups = [r.process.pid for r in self.replicas if r.code() is None or r.was_signaled]
        orphan_killer.end(groups, self.training_id)
        for replica in self.replicas:
            replica.process.wait()
            replica.output.drain(2)
            if replica.held is not None and replica.code() == 0:
                replica.held.note_success(replica.ordinal, self.spec.world_size)
        for _, _, listener in self._sockets():
            listener.close()
        if (killer := self._orphan_killer) is not None:
            self._notify_orphan_killer("bye")
            killer.communicate()
        shutil.rmtree(self._private, ignore_errors=True)
        os.close(self._kept)

    @property
    def _threads(self) -> int:
        """Return the default number of PyTorch threads per process: an equal share of the CPUs."""
        return max(1, cgroups.cpus() // len(self._members))

    def _sockets(self) -> list[tuple[str, str, socket.socket]]:
        """Return (purpose, replica name, socket) for every socket."""
        listening = [(LISTEN, name, listener) for name, listener in self._listeners.items()]
        return listening + [(METRICS, name, listener) for name, listener in self._metrics.items()]

    def _bind(self, before: Ports) -> None:
        def bound(kind: str, name: str, first: int, number: int) -> socket.socket:
            wanted = before.get((kind, name))
            return ports.bind(first and first + number, f"--{kind}") if wanted is None else ports.rebind(wanted)

        try:
            for index, (role, ordinal) in enumerate(self._members):
                name = f"{role}-{ordinal}"
                self._metrics[name] = bound(METRICS, name, self.request.metrics_port, index)
                if role is not Role.WORKER:
                    self._listeners[name] = bound(LISTEN, name, self.request.port, ordinal)
        except BaseException:
            for _, _, listener in self._sockets():
                listener.close()
            raise

    def _write_credentials(self) -> None:
        try:
            if self._certificates:
                retry_on_full_disk(self._certificates.write, self._is_over)
        except OSError as error:
            raise SpecError([f"{self._private.parent}: cannot be written: {error.strerror}; {WRITE_HINT}"]) from None

    def _plan(self, role: Role, ordinal: int) -> Start:
        name = f"{role}-{ordinal}"
        request = self.request
        sockets = [s for s in (self._metrics[name], self._listeners.get(name)) if s]
        failure = self._private / f"{name}.json"
        worker = role is Role.WORKER
        settings = self._launch(role, ordinal, failure)
        launch = settings.to_environment() | {running_saves.VARIABLE: str(self._private / f"{name}-")}
        if (
            worker
            and self.spec.run_policy.keep_progress
            and (kept := held_stop.prepare(settings, [str(self._private)], str(request.saves_folder)))
        ):
            launch |= kept.to_environment()
        if not worker:
            command = [sys.executable, "-P", "-m", "paceline.server"]
            environment = self._environment() | launch
        elif self.spec.runs_command:
            command, environment = self._plan_command(ordinal, launch)
        else:
            command = request.command_of(command_variables.of_worker(self.spec, launch))
            variables = request.variables_of(launch) | self._own_gpus(ordinal)
            launch[LOG_FOLDER] = str(self._log_folder(name))
            environment = startup.environment(self._environment() | variables | launch)
        if worker and self.shares_gpus:
            environment = own_nccl_host(ordinal) | environment
        return Start(
            name,
            command,
            environment,
            request.working_folder,
            request.folder / "logs" / f"{name}.log",
            failure,
            tuple(s.fileno() for s in sockets),
            self._umask if worker else -1,
            is_wrapped=worker and self.spec.runs_command,
        )

    def _log_folder(self, name: str) -> Path:
        return self._private / f"{name}-log-{self._incarnations[name]}"

    def _own_gpus(self, rank: int) -> dict[str, str]:
        """Return the environment variables that assign a rank its GPUs.

        With several processes per pod, they also list the GPUs of all ranks that would share its pod in a cluster.
        """
        if not self.gpus:
            return {}
        size = self.spec.world_size
        own = {devices.CUDA_DEVICES: ",".join(gpus_of(rank, size, self.gpus)), "LOCAL_RANK": "0"}
        if (processes := self.spec.workers.processes) > 1:
            first = rank - rank % processes
            pod = (gpus_of(other, size, self.gpus)[0] for other in range(first, first + processes))
            own[devices.POD_DEVICES] = ",".join(pod)
        return own

    def _plan_command(self, pod: int, launch: dict[str, str]) -> tuple[list[str], dict[str, str]]:
        """Return the command line and the environment of a pod under the launcher Command."""
        pods = self.spec.world_size
        inherited = self._environment() | {PRIVATE_FOLDER: str(self._private)}
        del inherited["OMP_NUM_THREADS"]
        if pods > 1 or "OMP_NUM_THREADS" in os.environ:  # torchrun also chooses 1 for processes that share a machine.
            inherited["OMP_NUM_THREADS"] = os.environ.get("OMP_NUM_THREADS", "1")
        own = gpus_of(pod, pods, self.gpus)
        if self.spec.workers.processes_per_replica == "Auto":
            launch = launch | {"PET_NPROC_PER_NODE": str(max(1, len(own)))}
        visible = {devices.CUDA_DEVICES: ",".join(own)} if own else {}
        return wrapped(self.request.command_of(launch)), inherited | launch | self.request.variables_of(
            launch
        ) | visible

    def _environment(self) -> dict[str, str]:
        """Return the runner's environment with the workers' PATH, unbuffered UTF-8 output and a thread limit."""
        output = {"PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}  # Independent of the runner's encoding.
        own = {"PATH": self.request.search_path} | output
        own["OMP_NUM_THREADS"] = os.environ.get("OMP_NUM_THREADS") or str(self._threads)
        own[startup.LOOPBACK] = "1"
        own[SUPERVISOR] = str(os.getpid())
        own[PROFILE_KEY_VARIABLE] = self.profile_key
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("PACELINE_")}
        return ports.INTERFACES | inherited | own

    def _launch(self, role: Role, ordinal: int, failure: Path) -> ProcessSettings:
        name = f"{role}-{ordinal}"
        request = self.request
        listener = self._listeners.get(name)
        return ProcessSettings(
            role,
            ordinal,
            request.training.metadata.name,
            self.training_id,
            self.spec,
            tuple(f"{ports.HOST}:{self.ports[LISTEN, server]}" for server in self._listeners),
            incarnation=self._incarnations[name],
            run_id=request.run_id,
            in_place=role is Role.COORDINATOR and self._incarnations[name] > 0,
            replaced=self.spec.replaces_alone and self.spec.run_policy.backoff_limit > 0,
            listen=f"fd:{listener.fileno()}" if listener else "127.0.0.1:0",
            metrics=f"fd:{self._metrics[name].fileno()}",
            tls=str(self._private / name) if self._certificates else None,
            output=str(request.folder.resolve()),
            events=None if role is Role.WORKER else str(request.folder.resolve() / EVENTS),
            termination_log=str(failure),
            replay=str(request.replay.resolve() / ARRIVALS) if request.replay else None,
            resume=request.resume.absolute if request.resume else None,
            slowdown=request.slow.get(ordinal) if role is Role.WORKER else None,
            started=None if self._incarnations[name] else self._began,
            grace=self.spec.grace_seconds,
            shares_gpu=self.shares_gpus,
            needs_dry_runs=request.needs_dry_runs,
            rendezvous=self._rendezvous,
            extra=request.extra,
            timeouts=request.timeouts,
        )

    def _notify_orphan_killer(self, line: str) -> None:
        if self._orphan_killer and self._orphan_killer.stdin:
            try:
                self._orphan_killer.stdin.write(line + "\n")
                self._orphan_killer.stdin.flush()
            except BrokenPipeError:
                self._orphan_killer = None  # The orphan killer was killed; the run continues without it.


def _private_folder(is_over: Callable[[], bool]) -> Path:
    """Create a folder with mode 0700 for credentials and termination messages. Raises SpecError."""
    try:
        return Path(retry_on_full_disk(lambda: tempfile.mkdtemp(prefix="paceline-"), is_over))
    except OSError as error:
        raise SpecError([f"there is no folder for temporary files: {error.strerror}; {WRITE_HINT}"]) from None


def _keep(folder: Path) -> int:
    """Lock the folder so that /tmp cleanup skips it (see tmpfiles.d(5)), and return the locked descriptor.

    The credentials in it may go unread for weeks, until a replacement process needs them.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    return descriptor


class Interrupts:
    """A counter of interrupts during a run. The first Ctrl-C stops it gracefully, and the second immediately."""

    def __init__(self) -> None:
        self.count = 0
        self._first = 0.0  # Time of the first interrupt.
        self._before: dict[int, Any] = {}  # The previous signal handlers.

    def once(self) -> bool:
        """Return True if the run should stop."""
        return self.count > 0

    def twice(self) -> bool:
        """Return True if the run should stop immediately."""
        return self.count > 1

    def __enter__(self) -> Self:
        """Install handlers that count signals. Ignored signals stay ignored, as under nohup or in a background job."""
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._before[number] = signal.signal(number, self._count)
        return self

    def __exit__(self, *_: object) -> None:
        """Restore the handlers. After an interrupt, ignore further signals so that they cannot change the exit code."""
        for number, handler in self._before.items():
            signal.signal(number, signal.SIG_IGN if self.count else handler)

    def _count(self, number: int, _: object) -> None:
        """Count a signal. SIGHUP is never a second interrupt: closing a terminal sends it from shell and kernel."""
        now = time.monotonic()
        if not self.count:
            self._first = now
            self.count = 1
        elif number != signal.SIGHUP and now > self._first + limits.SAME_ORDER_SECONDS:
            self.count += 1
