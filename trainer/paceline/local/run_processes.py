"""All processes of a run: started together, ended in order, and never left behind."""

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
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from paceline import startup
from paceline.files.patient_log import patiently
from paceline.local import ports, watchdog
from paceline.local.certificates import RunCertificates
from paceline.local.preflight import ARRIVALS, Request, search_path
from paceline.local.replica import Replica, ShowLine, Start
from paceline_core import limits
from paceline_core.errors import BatchNeeded, SpecError
from paceline_core.launch import SUPERVISOR, Launch, Role, replicas
from paceline_core.spec import Transport

Ports = Mapping[tuple[str, str], int]  # by what the socket is for, and whose it is
LISTEN, METRICS = "port", "metrics-port"  # what a socket is for, as the options name it
ELSEWHERE = "name a folder that has room in the variable TMPDIR"


class RunProcesses:
    """The processes of one attempt of a run, their sockets, their credentials and their watchdog.

    `before` are the ports of the attempt before, to be used again: for metrics, and to be called at. For a disk that is
    full they wait, unless that `is_over`.
    """

    def __init__(
        self, request: Request, umask: int, before: Ports | None = None, is_over: Callable[[], bool] = lambda: True
    ) -> None:
        self._is_over = is_over
        self._umask = umask  # of the user's scripts; what the servers write is for the user alone
        self.request, self.spec = request, request.training.spec
        self.training_id, self.began = secrets.token_hex(16), time.time()
        self.replicas: list[Replica] = []
        self._members = replicas(self.spec)
        self._listeners: dict[str, socket.socket] = {}
        self._metrics: dict[str, socket.socket] = {}
        self._watchdog: subprocess.Popen[str] | None = None
        self._incarnations: Counter[str] = Counter()  # of those that were started again
        self._gpus = gpus(os.environ | request.variables)
        self._bind(before or {})
        self.ports = {(kind, name): socket_.getsockname()[1] for kind, name, socket_ in self._sockets()}
        role, first = self._members[0]
        self.addresses = {name: ports.address(s) for name, s in self._metrics.items()}  # of each process's metrics
        self.status_url = f"http://{self.addresses[f'{role}-{first}']}/status"  # tells how far the training is
        self._private = _private_folder(is_over)
        self._kept = _keep(self._private)
        name, secure = request.training.metadata.name, self.spec.security.transport is Transport.TLS
        self._certificates = RunCertificates(self._private, name, self._listeners, self.spec) if secure else None

    @property
    def in_place(self) -> bool:
        """Whether a coordinator has taken the place of a lost one."""
        return any(
            self._incarnations[f"{role}-{ordinal}"] for role, ordinal in self._members if role is not Role.WORKER
        )

    def metrics(self) -> dict[str, str]:
        """Where each process serves its metrics."""
        return {name: f"http://{address}/metrics" for name, address in self.addresses.items()}

    def start(self, show: ShowLine) -> None:
        """Start the watchdog, then every process."""
        command = [sys.executable, "-I", "-S", watchdog.__file__, self.training_id, str(self._private)]
        self._watchdog = subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True)
        self._write_credentials()
        for role, ordinal in self._members:
            replica = Replica(self._plan(role, ordinal, self._threads), show)
            self.replicas.append(replica)
            self._tell_watchdog(str(replica.process.pid))
        for _, _, listener in self._sockets():
            listener.close()  # the children have them

    def start_again(self, replica: Replica, show: ShowLine) -> None:
        """Start another process in the place of a worker or a coordinator that was killed.

        Raises SpecError when a coordinator's port is taken by now: workers know no other.
        """
        watchdog.end_group(replica.process.pid)  # what it started
        self._tell_watchdog(f"-{replica.process.pid}")  # its number may be another's soon
        replica.drain(1)
        name = replica.name
        if replica.failure()["kind"] == BatchNeeded.__name__:
            self.request = replace(self.request, rehearses=True)
        (self._private / f"{name}.json").unlink(missing_ok=True)
        self._incarnations[name] += 1
        if name in self._listeners:
            (self.request.folder / "status.json").unlink(missing_ok=True)  # of one that was told to end
            self._listeners[name] = ports.bind(self.ports[LISTEN, name], "--port")
        self._metrics[name] = ports.bind_again(self.ports[METRICS, name])
        role = Role.WORKER if replica.is_worker else Role.COORDINATOR
        plan = replace(self._plan(role, replica.ordinal, self._threads), appends=True)
        self.replicas[self.replicas.index(replica)] = again = Replica(plan, show)
        self._tell_watchdog(str(again.process.pid))
        for listener in (self._metrics[name], self._listeners.get(name)):
            if listener is not None:
                listener.close()

    def renew_certificates(self) -> str | None:
        """Renew the certificates where it is time for it; gives what is wrong with that."""
        return self._certificates.renew() if self._certificates else None

    def stop(self, interrupts: "Interrupts", saves: bool = False) -> None:
        """End every process: workers first, then servers, which write what they have; at once after a second Ctrl-C.

        Workers of a run that `saves` are told alone: the processes of their DataLoaders have to go on until a
        checkpoint is whole, for which a run waits that was interrupted, or whose time is over. Servers may need time to
        write large weights, and those that hold each other's shards to save what a lost one held.
        """
        can_save = interrupts.count or not any(r.code() for r in self.replicas)
        longest = self._grace if saves and can_save else self.request.timeouts.worker_exit
        servers = max(self.request.timeouts.server_exit, self._grace)
        for chosen, limit in ((True, longest), (False, servers)):
            group = [r for r in self.replicas if r.is_worker is chosen and r.code() is None]
            for replica in group:
                replica.signal(signal.SIGTERM, alone=saves)
            until = time.monotonic() + limit
            while time.monotonic() < until and not interrupts.twice() and any(r.code() is None for r in group):
                time.sleep(0.05)
            for replica in group:
                if replica.code() is None:
                    replica.signal(signal.SIGKILL)

    def close(self) -> None:
        """Make sure that nothing of the run lives on, and remove its credentials."""
        watchdog.end([r.process.pid for r in self.replicas if r.code() is None], self.training_id)
        for replica in self.replicas:
            replica.process.wait()
            replica.drain(2)
        for _, _, listener in self._sockets():
            listener.close()
        if (told := self._watchdog) is not None:
            self._tell_watchdog("bye")
            told.communicate()
        shutil.rmtree(self._private, ignore_errors=True)
        os.close(self._kept)

    @property
    def _grace(self) -> float:
        """Seconds that a process may take after SIGTERM to save what is reached."""
        return self.spec.workers.template.spec.grace_seconds

    @property
    def _threads(self) -> int:
        """Threads for PyTorch in each process."""
        return max(1, _processors() // len(self._members))

    def _sockets(self) -> list[tuple[str, str, socket.socket]]:
        """What for, whose, and the socket."""
        listening = [(LISTEN, name, it) for name, it in self._listeners.items()]
        return listening + [(METRICS, name, it) for name, it in self._metrics.items()]

    def _bind(self, before: Ports) -> None:
        def bound(kind: str, name: str, first: int, number: int) -> socket.socket:
            wanted = before.get((kind, name))
            return ports.bind(first and first + number, f"--{kind}") if wanted is None else ports.bind_again(wanted)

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
                patiently(self._certificates.write, self._is_over)
        except OSError as error:
            raise SpecError([f"{self._private.parent}: cannot be written: {error.strerror}; {ELSEWHERE}"]) from None

    def _plan(self, role: Role, ordinal: int, threads: int) -> Start:
        name, request = f"{role}-{ordinal}", self.request
        sockets = [s for s in (self._metrics[name], self._listeners.get(name)) if s]
        failure = self._private / f"{name}.json"
        worker = role is Role.WORKER
        own = ",".join(gpus_of(ordinal, self.spec.world_size, self._gpus)) if worker else ""
        own_gpus = {"CUDA_VISIBLE_DEVICES": own} if own else {}
        return Start(
            name,
            request.command if worker else [sys.executable, "-P", "-m", "paceline.server"],
            startup.environment(
                self._environment(role, threads) | own_gpus | self._launch(role, ordinal, failure).to_environment()
            ),
            request.working_folder,
            request.folder / "logs" / f"{name}.log",
            failure,
            tuple(s.fileno() for s in sockets),
            self._umask if worker else -1,
        )

    def _environment(self, role: Role, threads: int) -> dict[str, str]:
        """This process's environment, with our Python first, output as we read it and the thread budget."""
        output = {"PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}  # whatever the runner's own output can show
        own = {"PATH": search_path(), "OMP_NUM_THREADS": str(threads), SUPERVISOR: str(os.getpid())} | output
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("PACELINE_")}
        return inherited | own | (self.request.variables if role is Role.WORKER else {})

    def _launch(self, role: Role, ordinal: int, failure: Path) -> Launch:
        name, request = f"{role}-{ordinal}", self.request
        listener = self._listeners.get(name)
        return Launch(
            role,
            ordinal,
            request.training.metadata.name,
            self.training_id,
            self.spec,
            tuple(f"{ports.HOST}:{self.ports[LISTEN, server]}" for server in self._listeners),
            incarnation=self._incarnations[name],
            in_place=role is Role.COORDINATOR and self._incarnations[name] > 0,
            replaced=self.spec.replaces_alone and self.spec.run_policy.backoff_limit > 0,
            listen=f"fd:{listener.fileno()}" if listener else "127.0.0.1:0",
            metrics=f"fd:{self._metrics[name].fileno()}",
            tls=str(self._private / name) if self._certificates else None,
            output=str(request.folder.resolve()),
            termination_log=str(failure),
            replay=str(request.replay.resolve() / ARRIVALS) if request.replay else None,
            resume=request.resume.absolute if request.resume else None,
            slowdown=request.slow.get(ordinal) if role is Role.WORKER else None,
            started=self.began,
            grace=self._grace,
            shares_gpu=0 < len(self._gpus) < self.spec.world_size,
            rehearses=request.rehearses,
            timeouts=request.timeouts,
        )

    def _tell_watchdog(self, line: str) -> None:
        if self._watchdog and self._watchdog.stdin:
            try:
                self._watchdog.stdin.write(line + "\n")
                self._watchdog.stdin.flush()
            except BrokenPipeError:
                self._watchdog = None  # somebody killed it; the run goes on without


def _processors() -> int:
    """Those that this process may use: in a container, or a job of Slurm, fewer than the machine has."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def gpus(environment: Mapping[str, str], devices: Path = Path("/dev")) -> list[str]:
    """What CUDA calls the GPUs that this run may use."""
    allowed = environment.get("CUDA_VISIBLE_DEVICES")
    if allowed is not None:
        return [name.strip() for name in allowed.split(",") if name.strip()]
    return [str(number) for number, _ in enumerate(devices.glob("nvidia[0-9]*"))]


def gpus_of(worker: int, workers: int, held: Sequence[str]) -> Sequence[str]:
    """Those that one of so many workers sees, as in a pod of its own; it shares one where there are too few."""
    each = len(held) // workers
    return held[worker * each : (worker + 1) * each] if each else held[worker % len(held) :][:1] if held else ()


def _private_folder(is_over: Callable[[], bool]) -> Path:
    """A folder of mode 0700 for the credentials and for why processes fail. Raises SpecError."""
    try:
        return Path(patiently(lambda: tempfile.mkdtemp(prefix="paceline-"), is_over))
    except OSError as error:
        raise SpecError([f"there is no folder for temporary files: {error.strerror}; {ELSEWHERE}"]) from None


def _keep(folder: Path) -> int:
    """Hold a lock on it: what removes old files from /tmp leaves out what is locked (tmpfiles.d(5)).

    For weeks nobody may read the credentials that are there, until a process is started in a lost one's place.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    return descriptor


class Interrupts:
    """Ctrl-C while a run lasts: once to end in order, twice to end at once."""

    def __init__(self) -> None:
        self.count, self._first = 0, 0.0  # and when that was
        self._before: dict[int, Any] = {}  # the handlers

    def once(self) -> bool:
        """Whether to end."""
        return self.count > 0

    def twice(self) -> bool:
        """Whether to end at once."""
        return self.count > 1

    def __enter__(self) -> Self:
        """Count signals instead of dying of them; ignored ones stay so, as under nohup, or in a script's background."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._before[number] = signal.signal(number, self._count)
        return self

    def __exit__(self, *_: object) -> None:
        """Of a run that was told to end nothing is left to be interrupted: its exit code is to say so."""
        for number, handler in self._before.items():
            signal.signal(number, signal.SIG_IGN if self.count else handler)

    def _count(self, number: int, _: object) -> None:
        """Of a terminal that is closed SIGHUP comes twice: from the shell, and from the system."""
        now = time.monotonic()
        if not self.count:
            self._first, self.count = now, 1
        elif number != signal.SIGHUP and now > self._first + limits.SAME_ORDER_SECONDS:
            self.count += 1
