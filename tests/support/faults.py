"""What can happen to the processes of a run, by real means, and a machine of its own on which it does."""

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

from paceline.checkpoint.storage import checkpoint_folder
from tests.support.trainer.restarts import process_of

SIGNALS = {"kill": 3, "stop": 1, "end": 1}  # how often each kind is drawn, beside the others
WITH_NAMESPACES = {"cut": 1, "delay": 1, "fill": 1}
FLIP, CLOCK = {"flip": 1}, {"clock": 1}
WRONG = 86_400  # seconds
DISK = "1m"


@cache
def kinds() -> dict[str, int]:
    """What can happen on this machine."""
    found = SIGNALS | FLIP
    for more, what, tried in (
        (WITH_NAMESPACES, "no connection is cut and no disk is full: namespaces and iptables are for root",
         ["unshare", "--net", "--mount", "iptables", "--append", "INPUT", "--protocol", "tcp", "--sport", "1", "--jump", "DROP"]),
        (CLOCK, "no clock is wrong: that needs a C compiler", ["cc", "--version"]),
    ):  # fmt: skip
        try:
            subprocess.run(tried, capture_output=True, check=True)
            found |= more
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{what}: {error}", flush=True)
    return found


def clock_library(folder: Path) -> Path | None:
    """The library that makes clocks wrong, made in this folder; None where it cannot be."""
    if "clock" not in kinds():
        return None
    made, source = folder / "wrong_clock.so", Path(__file__).with_name("wrong_clock.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", str(made), str(source), "-ldl"], check=True)
    return made


class Machine:
    """A network and a small disk for checkpoints that a run has for itself, where the kernel can give them."""

    def __init__(self, folder: Path, clock: Path | None, holder: "subprocess.Popen[str] | None") -> None:
        self.folder, self.disk, self.clocks = folder, folder / "disk", folder / "clocks"
        self._clock, self._holder = clock, holder

    @property
    def checkpoints(self) -> Path:
        """Where they are seen from outside."""
        seen = Path(f"/proc/{self._holder.pid}/root{self.disk}") if self._holder else self.disk
        return seen / "test"

    def variables(self) -> dict[str, str]:
        """Of the environment of a run, so that its clocks can be wrong."""
        return {"LD_PRELOAD": str(self._clock), "CLOCKS": str(self.clocks)} if self._clock else {}

    def inside(self, *command: str) -> list[str]:
        """A command that runs on it, in its folder."""
        if self._holder is None:
            return list(command)
        entered = ["nsenter", f"--target={self._holder.pid}", "--net", "--mount"]
        return [*entered, "sh", "-c", 'cd "$0" && exec "$@"', str(self.folder), *command]

    def do(self, *command: str) -> None:
        """Run a command on it; what it is about may be gone."""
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
    """What happens to whom; after how many seconds, and for how many, if it ends."""

    what: str
    who: str
    after: float
    seconds: float

    def happen(self, runner: int, machine: Machine) -> None:
        """Wait, and do it, if who it is about is there."""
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
        """All its connections: it is told, and the other ends are sent a reset."""
        for port, peer in connections(pid):
            machine.do("ss", "--kill", "--tcp", "sport", "=", str(port), "and", "dport", "=", str(peer))

    def _delay(self, pid: int, machine: Machine) -> None:
        """Nothing that it sends arrives; then TCP sends it again."""
        rules = [("INPUT", "--protocol", "tcp", "--sport", str(a), "--dport", str(b)) for a, b in connections(pid)]
        for rule in rules:
            machine.do("iptables", "--append", *rule, "--jump", "DROP")
        time.sleep(self.seconds)
        for rule in rules:
            machine.do("iptables", "--delete", *rule, "--jump", "DROP")

    def _fill(self, _: int, machine: Machine) -> None:
        """The disk under the checkpoints has no room."""
        full = machine.checkpoints.parent / "full"
        with full.open("wb", buffering=0) as file:
            try:
                while file.write(bytes(4096)):
                    pass
            except OSError:
                time.sleep(self.seconds)
        full.unlink()

    def _flip(self, pid: int, machine: Machine) -> None:
        """A bit of the newest checkpoint, if there is one before it, and then all is killed."""
        for checkpoint, _ in pairwise(checkpoint_folder.complete(machine.checkpoints)[:2]):
            chance = random.Random(self.seconds)
            file = chance.choice(sorted(it for it in checkpoint.iterdir() if it.stat().st_size))
            data = bytearray(file.read_bytes())
            data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
            file.write_bytes(data)
            print(f"  flipped: {checkpoint.name}/{file.name}", flush=True)
        self._kill(pid, machine)

    def _clock(self, _: int, machine: Machine) -> None:
        """From now on its wall clock is wrong."""
        seconds = random.Random(self.seconds).choice((-WRONG, WRONG))
        (machine.clocks / self.who).write_text(str(seconds))


def connections(pid: int) -> Sequence[tuple[int, int]]:
    """The ports of each TCP connection of a process, its own first."""
    held = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            held.add(os.readlink(descriptor))
        except FileNotFoundError:
            continue  # closed meanwhile
    rows = [row.split() for row in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    established = [row for row in rows if row[3] == "01" and f"socket:[{row[9]}]" in held]
    return [(int(row[1].partition(":")[2], 16), int(row[2].partition(":")[2], 16)) for row in established]
