"""Real faults for a run's processes, and an isolated network and disk to inject them in."""

import os
import random
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.support import checkpoint_folder
from tests.support.trainer.restarts import process_of

SIGNALS = {"kill": 3, "stop": 1, "end": 1}  # how often each kind is drawn, beside the others
WITH_NAMESPACES = {"cut": 1, "delay": 1, "fill": 1}
FLIP, CLOCK = {"flip": 1}, {"clock": 1}
WRONG = 86_400  # seconds
DISK = "1m"


@cache
def kinds() -> dict[str, int]:
    """Return the kinds of fault that this machine supports, with their weights."""
    supported = SIGNALS | FLIP
    for more, what, tried in (
        (
            WITH_NAMESPACES,
            "no connection is cut and no disk is full: namespaces and iptables are for root",
            [
                "unshare",
                "--net",
                "--mount",
                "iptables",
                "--append",
                "INPUT",
                "--protocol",
                "tcp",
                "--sport",
                "1",
                "--jump",
                "DROP",
            ],
        ),
        (CLOCK, "no clock is wrong: that needs a C compiler", ["cc", "--version"]),
    ):
        try:
            subprocess.run(tried, capture_output=True, check=True)
            supported |= more
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{what}: {error}", flush=True)
    return supported


def clock_library(folder: Path) -> Path | None:
    """Build the library that shifts clocks in this folder, or return None without a compiler."""
    if "clock" not in kinds():
        return None
    library, source = folder / "wrong_clock.so", Path(__file__).with_name("wrong_clock.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", str(library), str(source), "-ldl"], check=True)
    return library


class Machine:
    """A run's private network and small checkpoint disk, where the kernel allows them."""

    def __init__(self, folder: Path, clock: Path | None, holder: "subprocess.Popen[str] | None") -> None:
        self.folder, self.disk, self.clocks = folder, folder / "disk", folder / "clocks"
        self._clock, self._holder = clock, holder

    @property
    def checkpoints(self) -> Path:
        """The checkpoint folder, as seen from outside the mount namespace."""
        seen = Path(f"/proc/{self._holder.pid}/root{self.disk}") if self._holder else self.disk
        return seen / "test"

    def variables(self) -> dict[str, str]:
        """Return the environment variables that let a fault shift the run's clocks."""
        return {"LD_PRELOAD": str(self._clock), "CLOCKS": str(self.clocks)} if self._clock else {}

    def inside(self, *command: str) -> list[str]:
        """Wrap a command so that it runs in this machine's namespaces and folder."""
        if self._holder is None:
            return list(command)
        entered = ["nsenter", f"--target={self._holder.pid}", "--net", "--mount"]
        return [*entered, "sh", "-c", 'cd "$0" && exec "$@"', str(self.folder), *command]

    def do(self, *command: str) -> None:
        """Run a command on this machine, ignoring failure because its target may be gone."""
        subprocess.run(self.inside(*command), capture_output=True, check=False)


@contextmanager
def machine(folder: Path, clock: Path | None, isolated: bool = True) -> Iterator[Machine]:
    """Yield a machine, with its own network and disk if `isolated`. `clock` is the library that shifts clocks."""
    for name in ("disk", "clocks"):
        (folder / name).mkdir()
    if not isolated or "cut" not in kinds():
        yield Machine(folder, clock, None)
        return
    mounted = f"mount -t tmpfs -o size={DISK} none {shlex.quote(str(folder / 'disk'))}"
    words = ["unshare", "--net", "--mount", "sh", "-ec", f"ip link set lo up; {mounted}; echo ready; exec cat"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "ready\n"
        yield Machine(folder, clock, holder)
        holder.communicate()


class Fault(NamedTuple):
    """One fault: its kind, its target, its delay and its duration in seconds."""

    what: str
    who: str
    after: float
    seconds: float

    def happen(self, runner: int, machine: Machine) -> None:
        """Wait, then inject the fault if its target exists."""
        time.sleep(self.after)
        pid = runner if self.who == "runner" else process_of(runner, self.who)
        if pid is None:
            return
        try:
            getattr(self, f"_{self.what}")(pid, machine)
        except (ProcessLookupError, FileNotFoundError):
            pass  # it has ended meanwhile

    def _kill(self, pid: int, _: Machine) -> None:
        os.kill(pid, signal.SIGKILL)

    def _end(self, pid: int, _: Machine) -> None:
        os.kill(pid, signal.SIGTERM)

    def _stop(self, pid: int, _: Machine) -> None:
        os.kill(pid, signal.SIGSTOP)
        time.sleep(self.seconds)
        os.kill(pid, signal.SIGCONT)

    def _cut(self, pid: int, machine: Machine) -> None:
        """Reset all of the process's TCP connections."""
        for port, peer in connections(pid):
            machine.do("ss", "--kill", "--tcp", "sport", "=", str(port), "and", "dport", "=", str(peer))

    def _delay(self, pid: int, machine: Machine) -> None:
        """Drop the process's packets for a while, so that TCP retransmits them."""
        rules = [("INPUT", "--protocol", "tcp", "--sport", str(a), "--dport", str(b)) for a, b in connections(pid)]
        for rule in rules:
            machine.do("iptables", "--append", *rule, "--jump", "DROP")
        time.sleep(self.seconds)
        for rule in rules:
            machine.do("iptables", "--delete", *rule, "--jump", "DROP")

    def _fill(self, _: int, machine: Machine) -> None:
        """Fill the checkpoint disk for a while."""
        full = machine.checkpoints.parent / "full"
        with full.open("wb", buffering=0) as file:
            try:
                while file.write(bytes(4096)):
                    pass
            except OSError:
                time.sleep(self.seconds)
        full.unlink()

    def _flip(self, pid: int, machine: Machine) -> None:
        """Flip a bit in the newest checkpoint if an older one exists, then kill the process."""
        for checkpoint, _ in pairwise(checkpoint_folder.complete(machine.checkpoints)[:2]):
            rng = random.Random(self.seconds)
            file = rng.choice(sorted(path for path in checkpoint.iterdir() if path.stat().st_size))
            data = bytearray(file.read_bytes())
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            file.write_bytes(data)
            print(f"  flipped: {checkpoint.name}/{file.name}", flush=True)
        self._kill(pid, machine)

    def _clock(self, _: int, machine: Machine) -> None:
        """Shift the process's wall clock by a day."""
        seconds = random.Random(self.seconds).choice((-WRONG, WRONG))
        (machine.clocks / self.who).write_text(str(seconds))


def connections(pid: int) -> Sequence[tuple[int, int]]:
    """Return the local and remote port of each of a process's TCP connections."""
    held = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            held.add(os.readlink(descriptor))
        except FileNotFoundError:
            continue  # closed meanwhile
    rows = [row.split() for row in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    established = [row for row in rows if row[3] == "01" and f"socket:[{row[9]}]" in held]
    return [(int(row[1].partition(":")[2], 16), int(row[2].partition(":")[2], 16)) for row in established]
