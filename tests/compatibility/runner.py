"""Runs a row in a mode: real servers in threads of the tests' process, workers in processes that are used again."""

import json
import os
import secrets
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from paceline.launch.local.gpus import own_nccl_host
from paceline.training.backends.all_reduce.coordinator import Coordinator
from paceline.training.backends.parameter_server.service import ParameterService
from paceline.training.model import merged_weights, weight_files
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import TrainingSpec
from tests.compatibility.table import Row
from tests.support import simulated_device
from tests.support.inprocess import end_at_once
from tests.support.runs import SERVER_WITH_GPU

WORKERS = 2
START_SECONDS, LIMIT_SECONDS = 90, 100  # A restarted host is slow to load PyTorch on a busy machine.
# Without vector instructions, torch.compile need not probe for them in new interpreters.
VARIABLES = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TORCHINDUCTOR_VEC_ISA_OK": "0"}
# The hosts ignore this argument. Because the file uses tables, they are forked from the template that has imported
# torch's compiler (tests/support/fork_layers.py), which each of them would otherwise import again.
TABLE_ROWS = str(Path(__file__).with_name("rows") / "tables.py")
Weights = list[dict[str, torch.Tensor]]  # of each model


@dataclass
class Ran:
    """The result of a row in one mode."""

    answers: list[dict[str, Any]]
    of_workers: list[Weights]
    saved: Weights
    failure: str | None = None

    @property
    def errors(self) -> list[str]:
        """Return the errors of the workers and the server."""
        found = [a["error"] for a in self.answers if a["error"]]
        return found + ([self.failure] if self.failure else [])


class Host:
    """A process for scripts, which is restarted if it exits."""

    def __init__(self, device: str, gpu: str | None, rank: int = 0) -> None:
        self._device = device
        self._gpu = {} if gpu is None else {"CUDA_VISIBLE_DEVICES": gpu, "LOCAL_RANK": "0"} | own_nccl_host(rank)
        self._process: subprocess.Popen[str] | None = None

    def give(self, task: dict[str, Any]) -> None:
        """Hand it a script."""
        if self._process is None or self._process.poll() is not None:
            variables = simulated_device.variables() if self._device == "sim" else self._gpu
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.compatibility.host", TABLE_ROWS],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=os.environ | VARIABLES | variables,
            )
        assert self._process.stdin is not None
        script = task["script"].replace('"cpu"', f'"{self._device}"')
        task = task | {"environment": task["environment"] | self._gpu}
        self._process.stdin.write(json.dumps(task | {"device": self._device, "script": script}) + "\n")
        self._process.stdin.flush()

    def answer(self) -> dict[str, Any]:
        """Run the script, and return its result."""
        assert self._process is not None
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        found: dict[str, Any] = json.loads(line) if line else {"error": "the process died", "result": None}
        if found["error"] or found["exits"]:
            self.close()
        return found

    def close(self) -> None:
        """End the process."""
        if self._process is not None:
            with suppress(BrokenPipeError):
                self._process.stdin.close()  # type: ignore[union-attr]
            self._process.wait(LIMIT_SECONDS)
            self._process.stdout.close()  # type: ignore[union-attr]
            self._process = None


class Hosts:
    """One process for scripts alone, and one for each worker."""

    def __init__(
        self, device: str = "cpu", server_has_device: bool = False, gpus: Sequence[str | None] = (None,) * WORKERS
    ) -> None:
        self._server = DeviceServer if server_has_device else Server
        self._alone = Host(device, gpus[0])
        self._workers = [Host(device, gpu, rank) for rank, gpu in enumerate(gpus)]

    def alone(self, row: Row, folder: Path) -> Ran:
        """The script by itself."""
        self._alone.give(_task(row, "alone", {}, folder, 0))
        answer = self._alone.answer()
        return Ran([answer], [_load(folder / "alone-0")], [])

    def together(self, row: Row, mode: str, folder: Path) -> Ran:
        """The script on two workers."""
        server = self._server(row, mode, folder)
        for rank, host in enumerate(self._workers):
            host.give(_task(row, mode, server.worker(rank).to_environment(), folder, rank))
        answers = [host.answer() for host in self._workers]
        failure = server.end(failed=any(a["error"] for a in answers))
        saved = _saved(folder) if failure is None and not any(a["error"] for a in answers) else []
        return Ran(answers, [_load(folder / f"{mode}-{r}") for r in range(WORKERS)], saved, failure)

    def close(self) -> None:
        """End all."""
        for host in (self._alone, *self._workers):
            host.close()


class PatientCoordinator(Coordinator):
    """A coordinator that keeps answering with its error until both scripts have ended.

    No runner stops the workers here, so they would otherwise wait for its replacement until the startup timeout.
    """

    def __init__(self, launch, answered):
        super().__init__(launch)
        self._answered = answered

    def _refuse_peers(self, error, linger):
        super()._refuse_peers(error, linger=False)
        self._answered.wait(LIMIT_SECONDS)


class Server:
    """The parameter server or the coordinator of one row."""

    def __init__(self, row: Row, mode: str, folder: Path) -> None:
        self._spec, self._folder = _spec(row, mode), folder
        ring = mode == "AllReduce"
        self._id = secrets.token_hex(16)  # what an earlier row left in its host may still try this server's port
        role = Role.COORDINATOR if ring else Role.SERVER
        self._launch = ProcessSettings(role, 0, "test", self._id, self._spec, ("127.0.0.1:1",), output=str(folder))
        self._answered = threading.Event()
        self.service = PatientCoordinator(self._launch, self._answered) if ring else ParameterService(self._launch)
        self._failure: Exception | None = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def worker(self, rank: int) -> ProcessSettings:
        """Return a worker's settings."""
        address = self.service.acceptor.address
        return ProcessSettings(Role.WORKER, rank, "test", self._id, self._spec, (address,), output=str(self._folder))

    def end(self, failed: bool) -> str | None:
        """Wait for the end; why it failed, if it did."""
        self._answered.set()
        if failed:
            end_at_once(self.service)
        self._thread.join(LIMIT_SECONDS)
        assert not self._thread.is_alive(), "the server does not end"
        return f"{type(self._failure).__name__}: {self._failure}" if self._failure and not failed else None

    def _run(self) -> None:
        try:
            self.service.run()
        except Exception as error:
            self._failure = error


class DeviceServer:
    """The parameter server of one row, in a process that has the simulated device."""

    def __init__(self, row: Row, mode: str, folder: Path) -> None:
        spec = _spec(row, mode, SERVER_WITH_GPU)
        self._log = folder / "server.log"
        with socket.create_server(("127.0.0.1", 0)) as listener, self._log.open("w") as log:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            self._launch = ProcessSettings(
                Role.SERVER, 0, "test", secrets.token_hex(16), spec, (address,), output=str(folder)
            )
            variables = replace(self._launch, listen=f"fd:{listener.fileno()}").to_environment()
            self._process = subprocess.Popen(
                [sys.executable, "-m", "paceline.server"],
                env=os.environ | simulated_device.variables() | variables,
                pass_fds=[listener.fileno()],
                stdout=log,
                stderr=log,
            )

    def worker(self, rank: int) -> ProcessSettings:
        """Return a worker's launch."""
        return replace(self._launch, role=Role.WORKER, ordinal=rank)

    def end(self, failed: bool) -> str | None:
        """Wait for the end, and return the output if the server alone has failed or did not use the device."""
        if failed:
            self._process.kill()
        code = self._process.wait(LIMIT_SECONDS)
        output = self._log.read_text()
        return None if failed or (code == 0 and "updates on sim:0" in output) else f"exit code {code}: {output}"


def _task(row: Row, mode: str, environment: dict[str, str], folder: Path, rank: int) -> dict[str, Any]:
    place = folder / f"{mode}-{rank}"
    place.mkdir()
    leaves = row.pairs if mode == "Asynchronous" and rank > 0 else 0
    return {
        "mode": mode,
        "script": row.script,
        "environment": environment,
        "weights": str(place),
        "dtype": row.dtype,
        "leaves_after": leaves,
        "folder": str(place),
        "is_refused": mode in row.refused,
    }


def _spec(row: Row, mode: str, servers: dict[str, Any] | None = None) -> TrainingSpec:
    container = {"name": "trainer", "command": ["x"]}
    whole: dict[str, Any] = {
        "topology": "AllReduce" if mode == "AllReduce" else "ParameterServer",
        "workers": {"replicas": WORKERS, "template": {"spec": {"containers": [container]}}},
        "gradients": {"bucketMib": 0.001, "timeoutSeconds": 20, **row.spec.get("gradients", {})},
        "runPolicy": {"startTimeoutSeconds": START_SECONDS},
        "security": {"transport": "Insecure"},
    }
    if mode != "AllReduce":
        whole["parameterServer"] = {"strategy": mode, **(servers or {}), **row.spec.get("parameterServer", {})}
    return TrainingSpec.model_validate(whole)


def _saved(folder: Path) -> Weights:
    merged_weights.merge(folder)
    found, number = [], 0
    while (folder / weight_files.file(number)).exists():
        found.append(load_file(folder / weight_files.file(number)))
        number += 1
    return found


def _load(folder: Path) -> Weights:
    files: Sequence[Path] = sorted(folder.glob("[0-9]*.safetensors"))
    return [load_file(file) for file in files]
