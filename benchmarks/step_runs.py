"""Start a training under Paceline or a baseline, as separate processes like pods, and time its steps on request."""

import json
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import psutil

from benchmarks.networks import Host
from benchmarks.runs import environment
from paceline_core.lifecycle.launch import ProcessSettings, Role, replicas
from paceline_core.spec import TrainingSpec
from paceline_credentials import files as credential_files

ROOT = Path(__file__).parents[1]
WARM_UP_STEPS = 3


@dataclass(frozen=True)
class System:
    """A way to train. `library` is a key of `step_process.WORKERS`."""

    library: str
    topology: str = "AllReduce"
    tls: bool = False
    recovers: bool = False
    encoding: str = "Float32"
    on_non_finite: str = "Skip"
    reduces_in_pod: bool = False
    only_tcp: bool = False  # For RPC, which otherwise uses shared memory.
    source: str | None = None  # The `trainer` folder of another checkout, to run instead of this one.


@dataclass(frozen=True)
class Workload:
    """A model of `shaped_models`, its optimizer, and the numbers of processes."""

    model: str
    optimizer: str = "SGD"
    workers: int = 2
    workers_per_pod: int = 1
    servers: int = 1  # Only Paceline's parameter servers can be several.

    @property
    def pods(self) -> int:
        """Return the number of worker pods."""
        return self.workers // self.workers_per_pod


@dataclass(frozen=True)
class Usage:
    """One process's CPU seconds per step, and its peak resident memory."""

    cpu_seconds: float
    peak_bytes: int


@dataclass(frozen=True)
class Process:
    """The command of one process. If its name starts with `worker` or `server`, that is its role."""

    name: str
    arguments: Sequence[str]
    variables: dict[str, str] = field(default_factory=dict)
    host: Host = field(default_factory=Host)
    python: str = sys.executable


class Run:
    """A training that stands still between turns."""

    def __init__(self, processes: dict[str, "subprocess.Popen[bytes]"], folder: Path) -> None:
        self._processes = processes
        self.folder = folder
        self.workers: list[socket.socket] = []
        self._steps = 0
        self._cpu_seconds = dict.fromkeys(processes, 0.0)

    def turn(self, steps: int, counts: bool = True) -> float:
        """Make steps, and return the seconds per step of the slowest worker."""
        before = self._cpu_times()
        for worker in self.workers:
            worker.sendall(f"{steps}\n".encode())
        seconds = max(float(self.readable(worker).recv(100) or self._fail()) for worker in self.workers)
        if counts:
            self._steps += steps
            for name, now in self._cpu_times().items():
                self._cpu_seconds[name] += now - before[name]
        return seconds / max(steps, 1)

    def finish(self) -> None:
        """End the turns, and wait until all processes have exited. Raises RuntimeError if one has failed."""
        for worker in self.workers:
            worker.close()
        if any(process.wait(120) for process in self._processes.values()):
            self._fail()

    def usage(self, role: str) -> Usage | None:
        """Return the largest usage among the processes of a role, `worker` or `server`, or None if there are none."""
        names = [name for name in self._processes if name.startswith(role)]
        if not names:
            return None
        peaks = [Path(f"/proc/{self._processes[name].pid}/status").read_text().split("VmHWM:")[1] for name in names]
        return Usage(
            max(self._cpu_seconds[n] for n in names) / self._steps, max(int(p.split()[0]) << 10 for p in peaks)
        )

    def cpu_seconds(self, role: str) -> float:
        """Return the CPU time that all processes of a role have used in the turns that count."""
        return sum(seconds for name, seconds in self._cpu_seconds.items() if name.startswith(role))

    def link_bytes(self, name: str, interface: str) -> int:
        """Return the bytes that an interface in a process's network namespace has received and sent."""
        counters = Path(f"/proc/{self._processes[name].pid}/net/dev").read_text().split(f"{interface}:")[1].split()
        return int(counters[0]) + int(counters[8])

    def keep_busy(self, steps: int, seconds: float) -> None:
        """Print the process ids for a profiler, then make turns for some time and print what each has cost."""
        print(", ".join(f"{name}: pid {process.pid}" for name, process in self._processes.items()), flush=True)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            before = dict(self._cpu_seconds)
            step = self.turn(steps)
            used = [f"{name} {1e3 * (now - before[name]) / steps:.1f}" for name, now in self._cpu_seconds.items()]
            print(f"{1e3 * step:.1f} ms a step; CPU ms: {', '.join(used)}", flush=True)

    def log(self, name: str) -> str:
        """Return a process's output so far."""
        return (self.folder / name).read_text()

    def readable(self, connection: socket.socket) -> socket.socket:
        """Wait for data or a connection. Raises RuntimeError if a process ends."""
        while not select.select([connection], [], [], 1.0)[0]:
            self.check_alive()
        return connection

    def check_alive(self) -> None:
        """Raise RuntimeError if a process has ended."""
        if any(process.poll() is not None for process in self._processes.values()):
            self._fail()

    def _fail(self) -> bytes:
        logs = [f"{name}:\n{self.log(name)[-2000:]}" for name in self._processes]
        raise RuntimeError("a process of the benchmark has ended\n" + "\n".join(logs))

    def _cpu_times(self) -> dict[str, float]:
        return {name: sum(psutil.Process(each.pid).cpu_times()[:2]) for name, each in self._processes.items()}


@contextmanager
def started(system: System, workload: Workload, hosts: Sequence[Host] = ()) -> Iterator[Run]:
    """Start a training and warm it up. `hosts` are those of each server and then of each worker pod."""
    hosts = hosts or [Host()] * (workload.servers + workload.pods)
    with running(lambda folder: _commands(system, workload, hosts, folder), workload.workers) as run:
        run.turn(WARM_UP_STEPS, counts=False)
        yield run


@contextmanager
def running(commands: Callable[[Path], Iterable[Process]], workers: int) -> Iterator[Run]:
    """Start the processes that `commands` returns for a temporary folder, and wait until `workers` of them take turns."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paceline-bench-")))
        listener = stack.enter_context(socket.create_server(str(folder / "control"), family=socket.AF_UNIX))
        processes = {}
        for each in commands(folder):
            processes[each.name] = stack.enter_context(
                subprocess.Popen(
                    [*each.host.prefix, each.python, *each.arguments],
                    env=environment()
                    | each.variables
                    | {"GLOO_SOCKET_IFNAME": each.host.interface, "TP_SOCKET_IFNAME": each.host.interface},
                    cwd=ROOT,
                    stdin=subprocess.PIPE,
                    stdout=stack.enter_context((folder / each.name).open("w")),
                    stderr=subprocess.STDOUT,
                )
            )
            stack.callback(processes[each.name].kill)
        run = Run(processes, folder)
        run.workers = [stack.enter_context(run.readable(listener).accept()[0]) for _ in range(workers)]
        yield run


def by_turns(run: Run, baseline: Run, turns: int, steps: int) -> tuple[float, list[float]]:
    """Alternate between two trainings. Return the first one's median step time, and its ratio in each turn."""
    pairs = [(baseline.turn(steps), run.turn(steps)) for _ in range(turns)]
    return statistics.median(own for _, own in pairs), [own / base for base, own in pairs]


def _commands(system: System, workload: Workload, hosts: Sequence[Host], folder: Path) -> Iterator[Process]:
    """Yield the servers, if there are any, and the workers."""
    with ExitStack() as stack:
        free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(workload.servers)]
        servers = [f"{host.address}:{each.getsockname()[1]}" for host, each in zip(hosts, free, strict=False)]
    settings = asdict(system) | asdict(workload) | {"folder": str(folder), "server": servers[0]}

    def arguments(rank: int | None) -> list[str]:
        return ["-m", "benchmarks.step_process", json.dumps(settings | {"rank": rank})]

    variables: list[dict[str, str]] = [{}] * workload.workers
    if system.library == "paceline":
        source = {"PYTHONPATH": system.source} if system.source else {}
        variables = [launch.to_environment() | source for launch in _launches(system, workload, servers, folder)]
        for number, own in enumerate(variables[: -workload.workers]):
            yield Process(f"server-{number}" if number else "server", ["-m", "paceline.server"], own, hosts[number])
    elif system.library != "ddp":
        yield Process("server", arguments(None), {}, hosts[0])
    for rank, own in enumerate(variables[-workload.workers :]):
        host = hosts[workload.servers + rank // workload.workers_per_pod]
        yield Process(f"worker-{rank}", arguments(rank), own, host)


def _launches(system: System, workload: Workload, servers: Sequence[str], folder: Path) -> Iterator[ProcessSettings]:
    container = {"name": "trainer", "command": ["python"]}
    fields: dict[str, Any] = {
        "topology": system.topology,
        "workers": {"replicas": workload.pods, "template": {"spec": {"containers": [container]}}},
        "security": {"transport": "TLS" if system.tls else "Insecure"},
        "gradients": {"encoding": system.encoding, "onNonFinite": system.on_non_finite},
        "checkpoint": {"everySeconds": 3600} if system.recovers else None,
    }
    if workload.workers_per_pod > 1:
        fields["workers"]["processesPerReplica"] = workload.workers_per_pod
    if system.topology == "ParameterServer":
        fields["parameterServer"] = {"replicas": workload.servers, "reduceInPod": system.reduces_in_pod}
    spec = TrainingSpec.model_validate(fields)
    names = [f"{role}-{ordinal}" for role, ordinal in replicas(spec)]
    credential_files.write(folder / "tls", "bench", names[: -workload.workers], workload.workers)
    identity = uuid.uuid4().hex
    for (role, ordinal), name in zip(replicas(spec), names, strict=True):
        tls = str(folder / "tls" / name) if system.tls else None
        listen = servers[0 if role is Role.WORKER else ordinal]
        more = {"listen": listen, "tls": tls, "replaced": system.recovers, "output": str(folder)}
        yield ProcessSettings(role, ordinal, "bench", identity, spec, tuple(servers), **more)
