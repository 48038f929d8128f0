"""Records the record that a release stores for a job with `launcher: Command`, which crashes, hangs and then succeeds.

The pods are real entrypoints on this machine. The release's operator judges their ends on its fake API server, and its
events reach the pods over their links. Run this in the root of a release, with the storage's folder as its argument.
"""

import os
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from paceline_core.lifecycle import in_place
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import record_policy, validation
from paceline_core.story import description, events
from tests.operator.api import KEY, Api, Operator, run
from tests.support import s3
from tests.support.records import UID
from tests.support.runs import command_manifest, eventually

COMMAND = ["python", "with_incidents.py", "crash", "hang"]
MANIFEST = command_manifest(COMMAND, runPolicy={"stallTimeoutSeconds": 8}, security={"transport": "Insecure"})
WORKERS = ("worker-0", "worker-1")
ATTEMPTS = 3


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def node_of(worker: str, attempt: int) -> str:
    """Return a worker's node. Worker 1 moves after its hang."""
    return "node-a" if worker == "worker-0" else "node-b" if attempt < 2 else "node-c"


def start(launch: ProcessSettings, arguments: list[str], variables: dict[str, str]) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "paceline.entrypoint", sys.executable, *arguments]
    return subprocess.Popen(command, env=os.environ | launch.to_environment() | variables)


def run_attempt(attempt: int, status: dict[str, Any], described: str) -> dict[str, tuple[int, str]]:
    """Run the pods of one attempt, and return each worker's exit code and termination message."""
    folder = Path(f"attempt-{attempt}").absolute()
    folder.mkdir()
    address = f"127.0.0.1:{free_port()}"
    shared = ProcessSettings(
        Role.COORDINATOR,
        0,
        KEY.name,
        f"{attempt:032x}",
        validation.training(MANIFEST).spec,
        (address,),
        uid=UID,
        attempt=attempt,
        rendezvous=f"127.0.0.1:{free_port()}",
        timeouts=Timeouts(record_interval=1),
    )
    coordinator = start(replace(shared, listen=address, report=str(folder)), ["-m", "paceline.server"], {})
    location = record_policy.location(str(Path(sys.argv[1]).absolute()), KEY.name, UID)
    pods = {}
    links = []
    for ordinal, name in enumerate(WORKERS):
        launch = replace(shared, role=Role.WORKER, ordinal=ordinal)
        launch = replace(launch, node=node_of(name, attempt), termination_log=str(folder / name))
        (folder / name).touch()
        port = free_port()
        variables = {in_place.POD_ID: name, in_place.ADDRESS: f"127.0.0.1:{port}", description.VARIABLE: described}
        variables |= record_policy.RecordSettings(location=location).to_environment()
        pods[name] = start(launch, COMMAND[1:], variables)
        eventually(lambda port=port: s3.answers(port))
        links.append(socket.create_connection(("127.0.0.1", port)))
        links[-1].sendall(
            f"{name}\n".encode() + in_place.EVENTS + msgspec.json.encode(events.of_status(status)) + b"\n"
        )
    ends = {name: (pod.wait(), (folder / name).read_text()) for name, pod in pods.items()}
    if any(code for code, _ in ends.values()):
        coordinator.terminate()
    coordinator.wait()
    return ends


async def record(api: Api, client: Any) -> None:
    operator = Operator(client)
    api.create(strategy="AllReduce", security={"transport": "Insecure"})["spec"]["workers"]["launcher"] = "Command"
    resource = MANIFEST | {"metadata": {"name": KEY.name, "namespace": KEY.namespace, "uid": UID}}
    described = description.of_resource(resource, validation.training(MANIFEST).spec).to_variable()
    for attempt in range(ATTEMPTS):
        await operator.reconcile()
        while api.status()["attempt"] < attempt:  # The backoff.
            time.sleep(0.2)
            await operator.reconcile()
        await operator.reconcile()
        for name in WORKERS:
            api.pods[f"{KEY.name}-{name}"]["spec"]["nodeName"] = node_of(name, attempt)
        api.start()
        await operator.reconcile()
        for name, (code, message) in run_attempt(attempt, api.status(), described).items():
            assert bool(code) == (attempt < ATTEMPTS - 1), message
            api.end(f"{KEY.name}-{name}", code=code, message=message)


if __name__ == "__main__":
    run(record)
