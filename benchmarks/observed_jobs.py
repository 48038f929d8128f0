"""Does `paceline observe` find what `paceline run` finds, and does its analysis keep up with 1,000 ranks?

The DDP and FSDP2 scripts of the diagnosis benchmark run under two torchrun agents in separate network namespaces,
which needs root. The simulated ranks make one step a second, and write as often as in a job's first minute.
"""

import dataclasses
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from benchmarks import diagnosis, networks
from benchmarks.runs import environment
from benchmarks.slowed_scripts import script
from paceline.diagnosis.observe.analysis import JobAnalysis
from paceline.diagnosis.observe.rank_logs import LogEntry, LogName, LogWriter
from paceline.diagnosis.observe.settings import Settings
from tests.support.observed_jobs import record

RANKS = 1000
SECONDS = 60
LINES = 10  # And stacks, in each rank's samples.
SLOW_RANK = 617


def rows() -> Iterator[str]:
    """Yield the table and the analysis's load, one line at a time."""
    yield "| script | slowdown | under run | under observe | same |"
    yield "|---|---|---|---|---|"
    setups = [setup for setup in diagnosis.SCENARIOS if setup.kind in ("DDP", "FSDP2")]
    cases = [(setup, scenario) for setup in setups for scenario in diagnosis.SCENARIOS[setup]]
    under_run = dict(diagnosis.run_all(cases))
    ports = count(29500)
    with networks.switched(2, 10e9) as hosts:
        for case, outcome in diagnosis.run_all(cases, lambda *own: _start(hosts, next(ports), *own)):
            both = under_run[case].findings, outcome.findings
            first, second = ([(each["cause"], each["workers"], each["location"]) for each in one] for one in both)
            cells = case[0].kind, case[1], *map(diagnosis.words, both), "yes" if first == second else "no"
            yield f"| {' | '.join(cells)} |"
    yield f"\n{analysis_load()}"


def _start(
    hosts: list[networks.Host], port: int, stack: ExitStack, setup: diagnosis.Setup, scenario: str
) -> tuple["subprocess.Popen[bytes]", Path]:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paceline-bench-")))
    (folder / "train.py").write_text(script(setup.kind, scenario, setup.workers))
    output = stack.enter_context((folder / "output.txt").open("w"))
    processes = []
    for rank, host in enumerate(hosts):
        command = [*host.prefix, sys.executable, "-m", "paceline.cli", "observe", "--run-dir=run", "--"]
        command += [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", f"--node-rank={rank}"]
        command += [f"--master-addr={hosts[0].address}", f"--master-port={port}", "train.py"]
        variables = environment() | {"GLOO_SOCKET_IFNAME": host.interface}
        processes.append(subprocess.Popen(command, cwd=folder, env=variables, stdout=output, stderr=output))
        stack.enter_context(processes[-1])
        stack.callback(processes[-1].terminate)
    return processes[0], folder


def analysis_load() -> str:
    """Return a sentence with the CPU time that the analysis needs for each second of a simulated job."""
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder:
        writers = [LogWriter(Path(folder), 0, LogName(rank, RANKS, f"{rank // 8:08x}")) for rank in range(RANKS)]
        analysis = JobAnalysis(Settings(folder, "0" * 8, "bench", 300))
        start = time.monotonic()
        spent = 0.0
        for tick in range(2, 2 * SECONDS + 2):
            for rank, writer in enumerate(writers):
                writer.append([LogEntry() if tick % 2 else _step(rank, tick // 2)])
            began = time.process_time()
            analysis.poll(start + tick / 2)
            spent += time.process_time() - began
        analysis.finish(1)
        result = json.loads(Path(folder, "result.json").read_text())
    found = f"{result['version']} steps, {diagnosis.words(result['findings'])}"
    return f"The analysis of {RANKS:,} ranks uses {spent / SECONDS:.0%} of one CPU ({found})."


def _step(rank: int, step: int) -> LogEntry:
    made = record(rank, [step], SLOW_RANK)
    if step % 3 == 0:
        return LogEntry(made.steps)
    part, activity, _, _, seconds = made.samples.lines[0]
    lines = [(part, activity, ("model.py", line, "forward"), "", seconds / LINES) for line in range(LINES)]
    stacks = [((*"abcdefghij", str(line)), 1 / LINES) for line in range(LINES)]
    samples = dataclasses.replace(made.samples, lines=lines + made.samples.lines[1:], stacks=stacks)
    return dataclasses.replace(made, samples=samples)
