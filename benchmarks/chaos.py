"""Chaos: what is left of the throughput when every 15 s a worker of 16 is killed, stopped for 3 s or cut off.

Gradients that counted, a second, of a run with faults, beside the mean of a run without before it and one after it, and
beside its own last seconds before each fault, when all workers are back: a machine that others use too may be faster in
one run than in the other. Workers sleep in the place of computing. The kind of a fault and its victim are drawn from a seed that is
printed. After the model of what ft-diloco has published (32 replicas on one machine, 30 minutes; an hour has 56 kills, 16 stops and 18
partitions: 97.7 %). Beside it torchft and torchrun (benchmarks/peers.py), and Synchronous, for five minutes at most.
"""

import contextlib
import ctypes
import json
import math
import os
import random
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy

from benchmarks.peers import SCRIPTS as PEERS
from benchmarks.peers import PeerRun, environment_of
from benchmarks.runs import environment, launched
from paceline.diagnosis.reports.charts import axes, svg_chart
from paceline.diagnosis.reports.charts.downsampling import Point
from paceline.diagnosis.reports.sources import local_process

WORKERS = 16
LEAST = 12
EVERY_SECONDS = 15.0
CALM_SECONDS = 5.0  # before a fault
SECONDS = float(os.environ.get("PACELINE_CHAOS_SECONDS", "300"))  # with faults
QUIET_SECONDS = 60.0  # without them, before and after
KINDS = {"kill": 56, "stop": 16, "cut": 18}  # and how many an hour has where they were published
PIDFD_GETFD = 438  # Linux's number of this call
PROMISED = ("Asynchronous", "AllReduce")
MODES = tuple(os.environ.get("PACELINE_CHAOS_MODES", " ".join([*PROMISED, *PEERS, "Synchronous"])).split())
PICTURE = Path(__file__).parents[1] / "build/benchmarks/chaos.svg"
COLOURS = ("#98a3b3", "#2f6fde", "#e07b00", "#1c9a6c", "#c2379b", "#d1463d")
STYLE = (
    "text { font: 13px sans-serif; fill: var(--c, #5c6675); } .grid { stroke: #d5dae1; } .stop { fill: transparent; } "
    ".line { fill: none; stroke: var(--c); stroke-width: 2; } "
)
SCRIPT = """
import time, torch, paceline
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Linear(64, 1)
x = torch.randn(40_000, 64)
data = torch.utils.data.TensorDataset(x, x @ torch.randn(64, 1))
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
for epoch in range(1000):
    for x, y in paceline.shard(torch.utils.data.DataLoader(data, batch_size=16, shuffle=True)):
        time.sleep(0.25)
        optimizer.zero_grad()
        loss = (model(x) - y).square().mean()
        loss.backward()
        optimizer.step()
        paceline.report(loss=loss.item())
"""


class Run:
    """A training under `paceline run`."""

    def __init__(
        self,
        mode: str,
        script: str = SCRIPT,
        workers: int = WORKERS,
        least: int = LEAST,
        settings: dict[str, Any] | None = None,
        arguments: Sequence[str] = (),
    ) -> None:
        self._counts = "step" if mode == "LocalSteps" else "applied"  # of which many are in an update
        more = {"minReplicas": least, "onLoss": "Continue"} if least < workers else {}
        self._command, folder = launched(
            script, workers, mode, more, {"everySeconds": 10.0}, backoff=10_000, settings=settings, arguments=arguments
        )
        self.folder = folder / "run"
        quiet = subprocess.DEVNULL
        self._runner = subprocess.Popen(self._command, env=environment(), stdout=quiet, stderr=quiet)

    def workers(self) -> list[int]:
        """Their process ids."""
        return self.processes("worker")

    def processes(self, role: str) -> list[int]:
        """The ids of those that have this role."""
        children = list[int]()
        for task in Path(f"/proc/{self._runner.pid}/task").iterdir():
            with contextlib.suppress(OSError):  # a thread that has ended
                children += map(int, (task / "children").read_text().split())
        return [pid for pid in children if f"PACELINE_ROLE={role}".encode() in environment_of(pid)]

    def told(self) -> dict[str, Any]:
        """Gradients that counted until now, and the workers' mean loss; {} until all train."""
        status = self.status()
        if not status or status["missing"]:
            return {}
        counted = sum(worker[self._counts] for worker in status["workers"])
        losses = [worker["reported"]["loss"] for worker in status["workers"] if "loss" in worker["reported"]]
        loss = sum(losses) / len(losses) if losses else float("nan")
        return {"counted": counted, "loss": loss, "goodput": status["goodput"]}

    def status(self) -> dict[str, Any]:
        """What server 0 or the coordinator says now; {} when nobody answers."""
        limit = time.monotonic() + 60
        while time.monotonic() < limit and self._runner.poll() is None:
            with contextlib.suppress(OSError, ValueError, local_process.NoAnswer):
                endpoints = json.loads((self.folder / "endpoints.json").read_text())
                found: dict[str, Any] = local_process.get(endpoints["status"])
                return found
            time.sleep(0.1)
        if self._runner.poll() is not None:
            raise RuntimeError("the run has ended, and was not to")
        return {}

    def ends_within(self, seconds: float) -> bool:
        """Wait for it to end by itself."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._runner.wait(seconds)
        return self._runner.poll() is not None

    def end(self) -> dict[str, Any]:
        """Interrupt it; gives what became of lost workers."""
        self._runner.terminate()  # SIGINT may be ignored, in a script's background
        self.ends_within(60)
        self._runner.kill()
        self._runner.wait()
        restarts = json.loads((self.folder / "result.json").read_text())["restarts"]
        alone = sum(restart["alone"] for restart in restarts)
        return {"alone": alone, "all": len(restarts) - alone}


def begun(mode: str) -> Run | PeerRun:
    """A training in this way, or under another program."""
    if mode in PEERS:
        return PeerRun(mode, WORKERS, LEAST)
    return Run(mode, least=WORKERS if mode == "Asynchronous" else LEAST)


def measure(
    run: Run | PeerRun, chance: random.Random | None, seconds: float, every: float = EVERY_SECONDS
) -> dict[str, Any]:
    """Gradients that counted a second, the faults, the restarts and the losses at the beginning and the end."""
    try:
        before = after = wait_until_all_train(run)
        began = time.monotonic()
        faults = list[float]()
        curve = [(0.0, 0)]
        while (now := time.monotonic() - began) < seconds:
            if chance is not None and now > every * (len(faults) + 1) and (workers := run.workers()):
                faults.append(now)
                fault(workers, chance)
            time.sleep(1)
            after = run.told() or after
            curve.append((time.monotonic() - began, max(0, after["counted"] - before["counted"])))
    finally:
        ended = run.end()
    spent, counted = curve[-1]
    return {
        "rate": counted / spent,
        "calm": _calm(curve, faults),
        "faults": len(faults),
        "loss": (before["loss"], after["loss"]),
        "curve": curve,
        **ended,
    }


def _calm(curve: Sequence[tuple[float, int]], faults: Sequence[float]) -> float:
    """Gradients that counted a second, in the last seconds before each fault."""
    moments = numpy.array(faults)
    before, after = (numpy.interp(each, *zip(*curve, strict=True)) for each in (moments - CALM_SECONDS, moments))
    return float(numpy.mean(after - before)) / CALM_SECONDS if faults else math.nan


def wait_until_all_train(run: Run | PeerRun) -> dict[str, Any]:
    """What they tell after their first steps."""
    limit = time.monotonic() + 600
    while time.monotonic() < limit:
        if (told := run.told()) and told["counted"] > 10 * WORKERS:
            return told
        time.sleep(0.2)
    raise RuntimeError("the workers did not begin to train")


def fault(workers: list[int], chance: random.Random, kinds: Sequence[str] = tuple(KINDS)) -> None:
    """Kill a worker, stop it for three seconds, or end its connections."""
    victim = chance.choice(workers)
    (kind,) = chance.choices(kinds, [KINDS[name] for name in kinds])
    with contextlib.suppress(ProcessLookupError):
        if kind == "stop":
            os.kill(victim, signal.SIGSTOP)
            time.sleep(3)
            os.kill(victim, signal.SIGCONT)
        elif kind == "cut":
            _cut(victim)
        else:
            os.kill(victim, signal.SIGKILL)


def _cut(pid: int) -> None:
    """End all TCP connections of a process, as a broken network does; both ends notice, and may connect again."""
    call = ctypes.CDLL(None).syscall
    process = os.pidfd_open(pid)
    try:
        for name in os.listdir(f"/proc/{pid}/fd"):
            descriptor = call(PIDFD_GETFD, process, int(name), 0)
            if descriptor >= 0:
                with contextlib.suppress(OSError), socket.socket(fileno=descriptor) as held:  # an OSError: it is none
                    if held.family == socket.AF_INET and not held.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        held.shutdown(socket.SHUT_RDWR)
    finally:
        os.close(process)


def rows() -> Iterator[str]:
    """A table, with a line for each mode."""
    seed = int(os.environ.get("PACELINE_SEED", random.randrange(1 << 30)))
    yield f"Seed {seed}.\n"
    yield (
        "| mode | undisturbed, before and after | with faults | of it | of the seconds before each fault | faults "
        "| in | replaced alone | all began again | loss |"
    )
    yield "|---|---|---|---|---|---|---|---|---|---|"
    curves = []
    measured = [mode for mode in MODES if mode != "torchft" or find_spec("torchft")]
    for mode in measured:
        seconds = SECONDS if mode in PROMISED else min(SECONDS, 300.0)
        before = measure(begun(mode), None, QUIET_SECONDS)["rate"]
        chaos = measure(begun(mode), random.Random(seed), seconds)
        after = measure(begun(mode), None, QUIET_SECONDS)["rate"]
        quiet = (before + after) / 2
        (first, last) = chaos["loss"]
        yield (
            f"| {mode} | {before:.2f}/s, {after:.2f}/s | {chaos['rate']:.2f}/s | {chaos['rate'] / quiet:.1%} "
            f"| {chaos['rate'] / (chaos['calm'] or math.nan):.1%} | {chaos['faults']} | {seconds:g} s "
            f"| {chaos.get('alone', '')} | {chaos.get('all', '')} | {first:.3g} to {last:.3g} |"
        )
        curves.append((mode, [(second, counted / quiet) for second, counted in chaos["curve"]]))
        PICTURE.write_text(_drawn(curves))
    if len(measured) < len(MODES):
        yield "\ntorchft is not installed, and was not measured: benchmarks/peers.py says how."
    yield f"\n![Training that was done, over time, with a fault every {EVERY_SECONDS:g} s]({PICTURE.name})"


def _drawn(curves: Sequence[tuple[str, Sequence[tuple[float, float]]]]) -> str:
    """Seconds of undisturbed training that were done, over time, as a picture that stands alone."""
    scale = axes.durations(max(points[-1][0] for _, points in curves), ticks=10, exact=True)
    ideal = ("undisturbed", [(0.0, 0.0), (scale.high, scale.high)])
    lines = [
        svg_chart.Line(name, f"w{number}", [Point(second, done, done, done) for second, done in points])
        for number, (name, points) in enumerate([ideal, *curves])
    ]
    chart = svg_chart.lines("Undisturbed training that was done", scale, scale, lines, "{:.0f} s".format)
    names = "".join(
        f'<text class="w{number}" x="{80 + 150 * number}" y="-8">{line.name}</text>'
        for number, line in enumerate(lines)
    )
    colours = "".join(f".w{number} {{ --c: {colour}; }} " for number, colour in enumerate(COLOURS))
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 -24 1080 {svg_chart.HEIGHT + 24}">'
    plot = f'<svg x="64" width="1004" overflow="visible">{chart.svg}</svg>'
    return f"{head}<style>{STYLE}{colours}</style>{names}{plot}</svg>\n"
