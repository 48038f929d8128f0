"""Records the working directories that a release's pods store for a training that has not succeeded.

That training resumes an earlier one, so its indexes have every kind of entry. Run this in the root of a release, with
the storage folder as its argument.
"""

import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest import results_policy, validation
from tests.support.runs import manifest

FIRST_UID = "11111111-1111-1111-1111-111111111111"
SECOND_UID = "22222222-2222-2222-2222-222222222222"
# Each pod's training, attempt and ordinal, and what its script does before it fails.
PODS = (
    (FIRST_UID, "a", 0, "mkdir out; printf inherited > out/first.txt; touch -d @1700000000 out/first.txt"),
    (FIRST_UID, "a", 1, "printf 'from worker 1' > other.txt"),
    (SECOND_UID, "b", 0, "printf one > log.txt; printf true > run.sh; chmod +x run.sh; ln -s out/first.txt best"),
    (SECOND_UID, "c", 0, r"printf ' two' >> log.txt; rm deleted.txt; printf 'PK\003\004half' > model.pt"),
    (SECOND_UID, "c", 1, "printf ' again' >> other.txt"),
)


def record(storage: Path, coordinator: str) -> None:
    spec = validation.training(manifest(["sh"], "AllReduce", security={"transport": "Insecure"})).spec
    for uid, attempt, ordinal, script in PODS:
        results = results_policy.Results(to=str(storage.parent)).location(storage.name, uid)
        with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as weights:
            Path(folder, "deleted.txt").write_text("submitted")
            launch = ProcessSettings(
                Role.WORKER, ordinal, "test", attempt * 32, spec, (coordinator,), results=results, weights=weights
            )
            environment = os.environ | launch.to_environment() | {results_policy.POLICY: '{"resume": true}'}
            command = [sys.executable, "-m", "paceline.entrypoint", "sh", "-ec", f"{script}; exit 3"]
            assert subprocess.run(command, cwd=folder, env=environment).returncode == 3


if __name__ == "__main__":
    with socket.create_server(("127.0.0.1", 0)) as unused:
        record(Path(sys.argv[1]).absolute(), f"127.0.0.1:{unused.getsockname()[1]}")
