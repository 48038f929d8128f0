"""Measure the record: its cost in a step, its requests for 1,000 pods, and how fast it is read from a local S3 server.

For the step, Command jobs run in real entrypoints and take turns, as in the benchmark `observing`. Each rank prints a
line in every step. The 1,000 pods are recorders in this process, each with one rank that prints a line a second.
"""

import os
import secrets
import shlex
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks import observing
from paceline.base import storage
from paceline.diagnosis.analysis.step_log import RECENT_BYTES, StepLog
from paceline.diagnosis.reports.story.timeline_recorder import TimelineRecorder
from paceline.launch.pod.pod_recorder import PodRecorder
from paceline.launch.record import layout
from paceline.launch.record.layout import State, Writer
from paceline.launch.record.uploads import Uploads
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import validation
from tests.support import s3
from tests.support.records import UID, launch_of, recorder_of, settings_of
from tests.support.runs import manifest
from tests.support.trainer.messages import reported_step

PODS = 1000
SECONDS = 120
PRINTS = """
model = torch.nn.parallel.DistributedDataParallel(model)
from torch.optim.optimizer import register_optimizer_step_post_hook
register_optimizer_step_post_hook(lambda *_: print("a line of the usual length, with the loss and the rate", flush=True))
"""
JOBS = ("no record", "record on S3", "store that never answers")


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| what | measured | limit |"
    yield "|---|---|---|"
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as name, s3.running(Path(name)) as server:
        yield from _step(server)
        os.environ.update(server.environment())
        yield from _long_log(server, Path(name))
        yield from _many_pods(server, Path(name))


def _step(server: s3.S3Server) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = dict(zip(JOBS, ("", server.endpoint, f"http://127.0.0.1:{silent.getsockname()[1]}"), strict=True))
        starts = {job: partial(_pods, server, endpoint) for job, endpoint in endpoints.items()}
        jobs = observing.compare(PRINTS, JOBS, starts)
    plain = jobs.pop(JOBS[0])
    for name, job in jobs.items():
        cost, low, high = observing.relative_cost(plain.seconds, job.seconds)
        step = f"a step of {1e3 * statistics.median(plain.seconds):.0f} ms, {name}"
        background = f"{job.background - plain.background:+.2%} of a CPU for each rank in the background"
        yield f"| {step} | {cost:+.2%} ({low:+.2%} to {high:+.2%}); {background} | 0, within the interval |"


def _pods(server: s3.S3Server, endpoint: str, folder: Path, command: list[str]) -> list[str]:
    """Return a command that runs a coordinator's pod and one worker's."""
    document = manifest(["torchrun"], "AllReduce", workers=1, security={"transport": "Insecure"})
    document["spec"]["workers"]["launcher"] = "Command"
    document["spec"].pop("gradients", None)
    spec = validation.training(document).spec
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    worker = ProcessSettings(
        Role.WORKER, 0, "test", "a" * 32, spec, (address,), run_id=secrets.token_hex(16), uid=UID, attempt=0
    )
    coordinator = replace(worker, role=Role.COORDINATOR, listen=address, report=str(folder) if endpoint else None)
    record = settings_of(f"s3://{server.bucket()}").to_environment() | server.environment(endpoint) if endpoint else {}

    def pod(variables: dict[str, str], words: list[str]) -> str:
        assignments = [f"{name}={value}" for name, value in variables.items()]
        return shlex.join(["env", *assignments, sys.executable, "-m", "paceline.entrypoint", *words])

    own = {name: value for name, value in worker.to_environment().items() if name.startswith("PACELINE_")}
    first = pod(coordinator.to_environment(), [sys.executable, "-m", "paceline.server"])
    return ["sh", "-c", f"{first} & {pod(own | record, command)}; wait"]


def _long_log(server: s3.S3Server, folder: Path) -> Iterator[str]:
    to = f"s3://{server.bucket()}"
    uploads = Uploads(settings_of(to).location, Writer(0, 0, "worker-0"), 2 << 30)
    storage.of(f"{to}/test/record").write(layout.LATEST, UID.encode())
    size = 0
    while size < 1 << 30:
        lines = [b"step %d loss %s" % (size + number, os.urandom(40).hex().encode()) for number in range(1000)]
        uploads.log.add("worker-0", lines, time.time())
        size += sum(map(len, lines))
        if uploads.log.has_full_piece:
            uploads.store_piece(State(), time.time())
    uploads.store_piece(State(), time.time())
    yield f"| `logs --tail 100` of 1 GiB | {_seconds(folder, 'logs', f'{to}/test', '--tail', '100'):.1f} s | seconds |"
    yield f"| `logs` of all of it | {_seconds(folder, 'logs', f'{to}/test'):.0f} s | |"


def _many_pods(server: s3.S3Server, folder: Path) -> Iterator[str]:
    to = f"s3://{server.bucket()}"
    interval = Timeouts().record_interval
    with ExitStack() as stack:
        proxy = s3.Proxy(server.endpoint)
        stack.callback(proxy.close)
        os.environ.update(server.environment(proxy.endpoint))
        first = launch_of("coordinator-0", workers=PODS, interval=interval)
        coordinator = PodRecorder(settings_of(to), interval, lambda _: None)
        _measure_steps(coordinator.begin(first)["PACELINE_REPORT"])
        recorders = []
        for rank in range(PODS):
            recorders.append(recorder_of(to, replace(first, role=Role.WORKER, ordinal=rank)))
            time.sleep(interval / PODS)  # Real pods do not start in the same instant either.
        before = len(proxy.seen)
        began = time.monotonic()
        while time.monotonic() < began + SECONDS:
            for rank, recorder in enumerate(recorders):
                recorder.add_lines(f"worker-{rank}", [b"a line of the usual length, with the loss and the rate"])
            time.sleep(1)
        rate = (len(proxy.seen) - before) / PODS / (time.monotonic() - began)
        for recorder in (*recorders, coordinator):
            recorder.end(0, False, None)
            recorder.close()
    os.environ.update(server.environment())
    yield f"| requests of each of {PODS:,} pods in 10 s | {10 * rate:.2f} | 1 |"
    for command in ("describe", "report"):
        yield f"| `{command}` of {PODS:,} ranks | {_seconds(folder, command, f'{to}/test'):.1f} s | 5 s |"


def _measure_steps(scratch: str) -> None:
    """Write the files of a control server whose step log has reached its limit."""
    log = StepLog(scratch)
    timeline = TimelineRecorder(0, time.time(), scratch)
    step = 0
    while Path(scratch, "steps.csv").stat().st_size < RECENT_BYTES:
        step += 1
        for rank in range(PODS):
            values = {name: int.from_bytes(os.urandom(4)) / 2**34 for name in ("forward", "backward", "wait", "data")}
            row = reported_step(step=step, time=time.time() + step, latency=values["wait"], wall=1.0, phases=values)
            log.write(rank, [row])
            timeline.add_steps(rank, [row])
    log.close()
    timeline.save(continues_numbering=True, is_final=True)


def _seconds(folder: Path, *words: str) -> float:
    began = time.monotonic()
    subprocess.run([sys.executable, "-m", "paceline.cli", *words], cwd=folder, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began
