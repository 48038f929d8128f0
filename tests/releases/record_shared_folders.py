"""Records what a release's pods store for two runs with a shared folder, with earlier versions of a copied file.

The second run has moved the first one's shared folder aside. Run this in the root of a release, with the storage folder
as its argument.
"""

import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from paceline.launch.results import shared_folders
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest import results_policy, validation
from tests.support.runs import manifest

FOLDER = "checkpoints"
# Each training's UID, and what the script of each attempt does before it fails.
TRAININGS = {
    "11111111-1111-1111-1111-111111111111": {
        "a": f"printf first > model.txt; printf one > {FOLDER}/step-1",
        "b": f"printf second > model.txt; printf two > {FOLDER}/step-2",
    },
    "22222222-2222-2222-2222-222222222222": {"c": f"printf 'another run' > {FOLDER}/step-1"},
}


def record(storage: Path, coordinator: str) -> None:
    spec = validation.training(manifest(["sh"], "AllReduce", workers=1, security={"transport": "Insecure"})).spec
    for uid, attempts in TRAININGS.items():
        shared_folders.prepare(str(storage / "results"), "", [FOLDER])
        results = results_policy.Results(to=str(storage.parent)).location(storage.name, uid)
        for attempt, script in attempts.items():
            with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as weights:
                Path(folder, FOLDER).symlink_to(storage / "results/shared/files" / FOLDER)  # A pod mounts it.
                launch = ProcessSettings(
                    Role.WORKER, 0, "test", attempt * 32, spec, (coordinator,), results=results, weights=weights
                )
                command = [sys.executable, "-m", "paceline.entrypoint", "sh", "-ec", f"{script}; exit 3"]
                assert subprocess.run(command, cwd=folder, env=os.environ | launch.to_environment()).returncode == 3


if __name__ == "__main__":
    with socket.create_server(("127.0.0.1", 0)) as unused:
        record(Path(sys.argv[1]).absolute(), f"127.0.0.1:{unused.getsockname()[1]}")
