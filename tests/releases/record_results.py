"""Records the results that a release's pods store.

Run it in the root of a release, with a manifest and the storage folder as its arguments.
"""

import os
import socket
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import yaml

from paceline_core.lifecycle.launch import ProcessSettings, Role, replicas
from paceline_core.manifest import results_policy, validation

UID = "01234567-89ab-cdef-0123-456789abcdef"
WORKER = """
import pathlib, runpy, sys, paceline
runpy.run_path(sys.argv[1])
pathlib.Path("notes").mkdir()
pathlib.Path(f"notes/{paceline.rank()}.txt").write_text(f"from worker {paceline.rank()}")
"""


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def record(manifest: Path, storage: Path, scratch: Path) -> None:
    """Start each process as a pod would, with folders of its own."""
    document = yaml.safe_load(manifest.read_text())
    document["spec"] |= {"checkpoint": None, "security": {"transport": "Insecure"}}
    spec = validation.training(document).spec
    script = Path(spec.workers.template.spec.containers[0].command[-1]).absolute()
    servers = tuple(free_address() for role, _ in replicas(spec) if role is not Role.WORKER)
    results = results_policy.Results(to=str(storage.parent)).location(storage.name, UID)
    pods = []
    for role, ordinal in replicas(spec):
        launch = ProcessSettings(role, ordinal, "test", "a" * 32, spec, servers, results=results)
        launch = replace(launch, weights=tempfile.mkdtemp(dir=scratch))
        arguments = ["-c", WORKER, str(script)]
        if role is not Role.WORKER:
            launch = replace(launch, listen=servers[ordinal])
            arguments = ["-m", "paceline.server"]
        command = [sys.executable, "-m", "paceline.entrypoint", sys.executable, *arguments]
        environment = os.environ | launch.to_environment()
        pods.append(subprocess.Popen(command, cwd=tempfile.mkdtemp(dir=scratch), env=environment))
    assert {pod.wait() for pod in pods} == {0}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(Path(sys.argv[1]), Path(sys.argv[2]).absolute(), Path(temporary))
