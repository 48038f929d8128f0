"""The networks that a benchmark's processes share: loopback, or a switch with shaped links between namespaces."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass


@dataclass(frozen=True)
class Host:
    """The address and interface of a process, and the prefix of a command that runs there."""

    address: str = "127.0.0.1"
    interface: str = "lo"
    prefix: tuple[str, ...] = ()


@contextmanager
def switched(hosts: int, bits_per_second: float) -> Iterator[list[Host]]:
    """Create network namespaces on a bridge, each with this rate in either direction. This needs root."""
    names = [f"paceline-bench-{os.getpid()}-{each}" for each in ("switch", *range(hosts))]
    shape = f"root tbf rate {bits_per_second:.0f}bit burst 256kb latency 50ms"
    with ExitStack() as stack:
        for name in names:
            _run(f"ip netns add {name}")
            stack.callback(_run, f"ip netns delete {name}")
        switch = names[0]
        _run(f"ip -n {switch} link add name switch up type bridge")
        made = []
        for number, name in enumerate(names[1:], 1):
            made.append(Host(f"10.47.0.{number}", "eth0", ("ip", "netns", "exec", name)))
            _run(f"ip -n {switch} link add port{number} up master switch type veth peer name eth0 netns {name}")
            _run(f"ip -n {name} address add {made[-1].address}/24 dev eth0")
            _run(f"ip -n {name} link set eth0 up")
            _run(f"ip -n {name} link set lo up")
            _run(f"tc -n {name} qdisc add dev eth0 {shape}")
            _run(f"tc -n {switch} qdisc add dev port{number} {shape}")
        yield made


@contextmanager
def isolated() -> Iterator[Host]:
    """Create a network that has only loopback, for servers that listen on every interface. This needs user namespaces."""
    command = ["unshare", "--map-root-user", "--net", "sh", "-c", "ip link set lo up && echo && exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not (holder.stdout and holder.stdout.readline()):
            raise RuntimeError("cannot create a network namespace; install iproute2, and allow user namespaces")
        yield Host(prefix=("nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials"))


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True)
