"""Records what a release stores for a submitted training: its code, its manifest and the report that its pods save.

Run it in the root of a release, with the script to train and a folder for the results as its arguments.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

from paceline.client import Script, Submission, code_delivery, code_upload
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest import validation
from tests.support import records
from tests.support.runs import manifest


def record_code(script: Path, target: Path) -> None:
    submission = Submission.of_script(Script(script), code=script.parent)
    with code_upload.packed(submission.code, False) as code:
        archive = code.in_secrets("train-code")[0]
        shutil.copyfile(code.file, target / code.file.name)
        document = code_delivery.with_code(submission.manifest, archive)
    (target / "training.json").write_text(json.dumps(document, indent=1) + "\n")


def record_report(script: Path, target: Path) -> None:
    """Start each process as a pod would. The first pod of worker 1 fails, and its replacement succeeds."""
    saved = Path("saved").absolute()
    settings = {"security": {"transport": "Insecure"}}
    variables = records.settings_of(saved).to_environment()
    spec = validation.training(manifest(["python", script.name], "AllReduce", **settings)).spec
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"

    def start(role: Role, ordinal: int, *arguments: str) -> subprocess.Popen[bytes]:
        launch = ProcessSettings(role, ordinal, "test", "a" * 32, spec, (address,), listen=address)
        command = [sys.executable, "-m", "paceline.entrypoint", sys.executable, *arguments]
        return subprocess.Popen(command, env=os.environ | launch.to_environment() | variables)

    assert start(Role.WORKER, 1, "-c", "raise SystemExit('the first pod failed')").wait() == 1
    pods = [start(Role.COORDINATOR, 0, "-m", "paceline.server")]
    pods += [start(Role.WORKER, ordinal, str(script)) for ordinal in range(2)]
    assert [pod.wait() for pod in pods] == [0, 0, 0]
    shutil.copytree(saved / "test/record", target / "record")


if __name__ == "__main__":
    script = Path("submitted/train.py")
    script.parent.mkdir()
    shutil.copyfile(sys.argv[1], script)
    record_code(script, Path(sys.argv[2]))
    record_report(script, Path(sys.argv[2]))
