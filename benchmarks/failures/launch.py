"""Run a case under two observed torchrun agents, and leave none of its processes behind."""

import json
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from signal import SIGKILL, SIGSTOP
from typing import Any

import psutil

from benchmarks.failures.cases import Case
from benchmarks.runs import environment
from tests.cuda import mock

LOOPBACK = "127.0.0.1"
START_SECONDS = 300  # Until the failure strikes.
END_SECONDS = 60  # From then until the observers have exited.
GRACE_SECONDS = 15
# By default, torchrun waits 30 s before SIGKILL, and NCCL's watchdog a minute before it aborts.
SHORT_WAITS = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "5", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500"}


@dataclass(frozen=True)
class Outcome:
    """Paceline's explanation, the ranks that torchrun names, and what went wrong with the case itself, if anything."""

    explanation: dict[str, Any]
    root_causes: set[int]
    problem: str


class _Node:
    """An observer with its agent and two ranks."""

    def __init__(self, case: Case, folder: Path, index: int, port: int) -> None:
        variables = environment() | SHORT_WAITS | {"TORCH_FR_DUMP_TEMP_FILE": str(folder / "flight-recorder-")}
        if case.device == "cuda":
            variables["CUDA_VISIBLE_DEVICES"] = ("0,1", "2,3")[index]
            variables |= mock.variables(mock.build(), variables)
        command = [sys.executable, "-m", "paceline.cli", "observe", "--run-dir=run", "--stall-seconds=3", "--"]
        command += [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--nproc-per-node=2"]
        command += [f"--node-rank={index}", f"--master-addr={LOOPBACK}", f"--master-port={port}"]
        command += ["train.py", case.name, case.device, *map(str, case.ranks)]
        self.log = folder / f"node-{index}.log"
        with self.log.open("w") as log:
            self.observer = subprocess.Popen(command, cwd=folder, env=variables, stdout=log, stderr=log)
        self._root = psutil.Process(self.observer.pid)
        self.processes = {self._root}

    def track(self) -> None:
        """Remember the descendants, because ranks have their own sessions and can outlive their agent."""
        with suppress(psutil.NoSuchProcess):
            self.processes.update(self._root.children(recursive=True))

    def kill_agent(self) -> None:
        """Kill the agent and its ranks, but not the observer."""
        for child in self._root.children():
            if child.cmdline()[2:3] == ["torch.distributed.run"]:
                _signal([child, *child.children(recursive=True)], SIGKILL)

    def close(self) -> None:
        """Kill whatever is left."""
        self.track()
        _signal(self.processes, SIGKILL)
        self.observer.wait()


def run(case: Case, folder: Path) -> Outcome:
    """Run a case in a new folder."""
    folder.mkdir(parents=True)
    shutil.copy(Path(__file__).with_name("train.py"), folder)
    with socket.create_server((LOOPBACK, 0)) as server:
        port = server.getsockname()[1]
    with ExitStack() as stack:
        nodes = [stack.enter_context(closing(_Node(case, folder, index, port))) for index in range(2)]
        problem = _supervise(case, folder, nodes)
    result = folder / "run/result.json"
    explanation = json.loads(result.read_text()).get("explanation") if result.exists() else None
    output = "".join(node.log.read_text(errors="replace") for node in nodes)
    roots = re.findall(r"Root Cause.*?rank +: (\d+)", output, re.DOTALL)
    return Outcome(explanation or {}, set(map(int, roots)), problem)


def _supervise(case: Case, folder: Path, nodes: list[_Node]) -> str:
    """Wait for the job's end, and return a note if the case did not go as planned."""
    marks = [folder / f"struck-{rank}" for rank in case.ranks]
    _wait(nodes, START_SECONDS, marks)
    if not all(mark.exists() for mark in marks):
        return "NOT REPRODUCED."
    if case.name == "killed_agent":
        nodes[1].kill_agent()
    if case.name == "frozen_node":
        _signal(nodes[1].processes, SIGSTOP)
        nodes = nodes[:1]
    if _wait(nodes, END_SECONDS):
        return ""
    for node in nodes:
        node.observer.terminate()
    _wait(nodes, GRACE_SECONDS)
    return "ENDED BY THE BENCHMARK."


def _wait(nodes: list[_Node], seconds: float, marks: list[Path] | None = None) -> bool:
    """Return True once all observers have exited or all marks exist, or False after the timeout."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for node in nodes:
            node.track()
        if all(node.observer.poll() is not None for node in nodes) or (marks and all(map(Path.exists, marks))):
            return True
        time.sleep(0.25)
    return False


def _signal(processes: Iterable[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # psutil also raises this if the id has been reused.
            process.send_signal(number)
