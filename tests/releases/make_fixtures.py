"""Records a release's fixtures with its own code: `python -m tests.releases.make_fixtures COMMIT`.

This needs the git history; the tests do not. Run it once for a new release, never to make a failing test pass.
"""

import gzip
import io
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import yaml

from tests.releases import FIXTURES, SCRIPTS
from tests.releases.stored_runs import STOPPED_JOBS, stopped_job

HERE = Path(__file__).parent
FRAMEWORKS = {"Trainer": "with_trainer.py", "Lightning": "with_lightning.py"}


def servers(strategy: str, replicas: int = 1, **settings: Any) -> dict[str, Any]:
    return {"topology": "ParameterServer", "parameterServer": {"strategy": strategy, "replicas": replicas, **settings}}


# Each training that saves has one checkpoint, in the middle of its second epoch.
RING = {"topology": "AllReduce"}
SAVING_RING = RING | {"checkpoint": {"everySteps": 8}}
SYNCHRONOUS = servers("Synchronous", replicas=2) | {"checkpoint": {"everySteps": 8}}
ASYNCHRONOUS = servers("Asynchronous", asynchronous={"maxStaleness": 2})
LOCAL_STEPS = servers("LocalSteps", localSteps={"steps": 3, "outer": {"learningRate": 0.5, "momentum": 0.5}})
# The trainings whose whole run folders and results are stored.
WITH_RESULTS = {
    "Sharded": ("with_shards.py", SAVING_RING),
    "Tables": ("with_tables.py", SYNCHRONOUS),
    "Straggler": ("longer.py", RING),
    "TwoModels": ("with_two_models.py", RING),
}
# The trainings of which only the checkpoint is stored.
RESUMABLE = {
    "Synchronous": ("train.py", SYNCHRONOUS),
    "AllReduce": ("train.py", SAVING_RING),
    "LocalSteps": ("train.py", LOCAL_STEPS | {"checkpoint": {"everySteps": 3}}),
    "RegisteredShards": ("with_registered_shards.py", SAVING_RING),
    "Frozen": ("with_frozen.py", SYNCHRONOUS),
    "FrozenShards": ("with_frozen_shards.py", SAVING_RING),
}


def main(commit: str) -> None:
    target = FIXTURES / commit
    target.mkdir()
    with tempfile.TemporaryDirectory() as temporary:
        source = Path(temporary).resolve()
        archive = subprocess.run(["git", "archive", commit], cwd=HERE.parents[1], capture_output=True, check=True)
        subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
        project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
        (target / "version.txt").write_text(project["version"] + "\n")
        shutil.copytree(SCRIPTS, source, dirs_exist_ok=True)
        record_interfaces(source, target)
        record_trainings(source, target)
        record_pods(source, target)
        record_jobs(source, target)


def record_interfaces(source: Path, target: Path) -> None:
    """Store what programs rely on. Only the newest release keeps this."""
    for earlier in (*FIXTURES.glob("*/interfaces"), *FIXTURES.glob("*/examples")):
        shutil.rmtree(earlier)
    (target / "interfaces").mkdir()
    python(source, HERE / "interfaces.py", target / "interfaces")
    copy_files(source, "manifests/examples", target / "examples", ("**/*.yaml",))


def record_trainings(source: Path, target: Path) -> None:
    """Store the run folders, checkpoints and results of scripts that call `paceline.distribute`."""
    # The short delay makes some asynchronous gradients too stale, and the long one causes a finding.
    record_run(source, "Asynchronous", ASYNCHRONOUS, "train.py", "20ms", target)
    for name, (script, spec) in WITH_RESULTS.items():
        record_run(source, name, spec, script, "500ms", target)
        python(source, HERE / "record_results.py", "training.yaml", f"storage/{name}")
    copy_files(source, "storage", target / "storage")
    for name, script in FRAMEWORKS.items():  # One worker is enough, and halves the time that tests spend on imports.
        train(source, name, SAVING_RING, script, 1)
        store_checkpoint(source, name, target, "frameworks")
    pretrained = source / "pretrained"  # See scripts/frozen_model.py.
    for name, (script, spec) in RESUMABLE.items():
        pretrained.touch()
        train(source, name, spec, script, 2)
        pretrained.unlink()
        store_checkpoint(source, name, target, "resumable")


def record_pods(source: Path, target: Path) -> None:
    """Store what the operator, the client and the pods leave in the API server and in storage."""
    (target / "resources").mkdir()
    python(source, HERE / "record_resources.py", target / "resources")
    python(source, HERE / "record_command_resources.py", target / "resources")
    (source / "recorded").mkdir()
    python(source, HERE / "record_submission.py", SCRIPTS / "train.py", "recorded")
    copy_files(source, "recorded", target / "submitted")
    python(source, HERE / "record_working_directory.py", "unfinished")
    copy_files(source, "unfinished", target / "working_directory")
    python(source, HERE / "record_shared_folders.py", "with-shared-folders")
    copy_files(source, "with-shared-folders", target / "shared_folders")
    record_attempts(source, target / "record")


def record_jobs(source: Path, target: Path) -> None:
    """Store the folders of jobs that have a launcher of their own."""
    python(source, *observe("observed", "with_ddp.py"))
    copy_files(source, "observed", target / "observed")
    python(source, *observe("explained", "with_failing_rank.py"), exit_code=1)
    copy_files(source, "explained", target / "explained")
    record_command_job(source, target / "command")
    record_restarted_run(source, target / "restarted")
    for name in STOPPED_JOBS:
        record_stopped_job(source, name, target / "stopped" / name)


def record_stopped_job(source: Path, name: str, target: Path) -> None:
    """Store what a job with `keepProgress` leaves after Ctrl-C, and the outcome of its resume."""
    (source / "interrupt").touch()  # See scripts/stopped_job.py.
    python(source, *stopped_job(name, "--run-dir", f"{name}-stopped"), exit_code=130)
    copy_files(source, f"{name}-stopped", target / "run")
    copy_files(source, "out", target / "out")
    python(source, *stopped_job(name, "--resume", f"{name}-stopped", "--run-dir", f"{name}-continued"))
    shutil.move(source / "outcome.json", target)
    shutil.rmtree(source / "out")


def record_run(source: Path, name: str, spec: dict[str, Any], script: str, delay: str, target: Path) -> None:
    train(source, name, spec, script, 2, "--slow", "worker-0=5ms", "--slow", f"worker-1={delay}")
    copy_files(source, name, target / "trainings" / name)
    if "checkpoint" in spec:
        record_resumed_weights(source, name, target / "resumed" / name)
        record_export(source, source / name, target / "exported" / name)


def record_command_job(source: Path, target: Path) -> None:
    """Store the run folder of a job with `launcher: Command`, whose two pods start one rank each."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "with_two_models.py"]
    python(source, "-m", "paceline.cli", "run", "--workers", "2", "--run-dir", "command", "--", *torchrun)
    copy_files(source, "command", target)


def record_attempts(source: Path, target: Path) -> None:
    """Store the record of a job with several attempts, and what the release prints for it."""
    python(source, HERE / "record_attempts.py", "with-record")
    copy_files(source, "with-record", target / "storage")
    training = target / "storage/digits"
    record_output(source, target / "describe.json", "describe", training, "--output", "json")
    for worker in ("worker-0", "worker-1"):
        record_output(source, target / f"{worker}.log", "logs", training, worker, "--timestamps")


def record_restarted_run(source: Path, target: Path) -> None:
    """Store the folder of a local run that was restarted once, and the release's description of it."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "with_incidents.py", "kill"]
    python(source, "-m", "paceline.cli", "run", "--workers", "2", "--run-dir", "restarted", "--", *torchrun)
    copy_files(source, "restarted", target / "run")
    record_output(source, target / "describe.json", "describe", target / "run", "--output", "json")


def record_output(source: Path, file: Path, *arguments: str | Path) -> None:
    """Store what the release's `paceline` command prints."""
    with file.open("wb") as output:
        python(source, "-m", "paceline.cli", *arguments, output=output)


def observe(folder: str, script: str) -> list[str]:
    """Return Python's arguments for observing a script on two ranks."""
    rendezvous = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", *rendezvous]
    return ["-m", "paceline.cli", "observe", "--run-dir", folder, "--", *torchrun, script]


def store_checkpoint(source: Path, name: str, target: Path, kind: str) -> None:
    """Store only what a resume of a run needs, and what the release makes of it."""
    copy_files(source, name, target / kind / name, ("manifest.yaml", "checkpoints/*/*", "weights.safetensors"))
    record_resumed_weights(source, name, target / "resumed" / name)
    record_export(source, source / name, target / "exported" / name)


def train(source: Path, name: str, spec: dict[str, Any], script: str, workers: int, *options: str) -> None:
    container = {"name": "trainer", "command": ["python", script]}
    manifest = {
        "apiVersion": "paceline.dev/v1alpha1",
        "kind": "DistributedTraining",
        "metadata": {"name": name.lower()},
        "spec": {**spec, "workers": {"replicas": workers, "template": {"spec": {"containers": [container]}}}},
    }
    (source / "training.yaml").write_text(yaml.safe_dump(manifest))
    python(source, "-m", "paceline.cli", "run", "training.yaml", "--run-dir", name, *options)


def copy_files(source: Path, folder: str, target: Path, patterns: tuple[str, ...] = ("**/*",)) -> None:
    for pattern in patterns:
        for file in filter(Path.is_file, (source / folder).glob(pattern)):
            copy = target / file.relative_to(source / folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(anonymous(file, source))


def record_resumed_weights(source: Path, strategy: str, target: Path) -> None:
    """Store the weights that the release reaches from its own checkpoint."""
    folder = source / f"{strategy}-resumed"
    python(source, "-m", "paceline.cli", "run", f"{strategy}/manifest.yaml", "--resume", strategy, "--run-dir", folder)
    target.mkdir(parents=True)
    shutil.copyfile(folder / "weights.safetensors", target / "weights.safetensors")


def record_export(source: Path, run: Path, target: Path) -> None:
    """Store the weights that the release exports from its own checkpoint."""
    target.mkdir(parents=True)
    python(source, "-m", "paceline.cli", "checkpoint", "export", run, target / "weights.safetensors")


def anonymous(file: Path, source: Path) -> bytes:
    """Return the file's content without this machine's paths and name."""
    original = file.read_bytes()
    if file.name.endswith(".tar.gz"):
        content = anonymous_archive(original, source)
    elif file.suffix == ".gz":  # A piece of a record, which keeps its division into members.
        content = b"".join(anonymous_member(member, source) for member in gzip_members(original))
    else:
        content = anonymous_text(original, source)
    assert content == original or "checkpoints" not in file.parts, f"{file}: a checkpoint must not be edited"
    return content


def anonymous_text(text: bytes, source: Path) -> bytes:
    text = text.replace(f"{source}/".encode(), b"").replace(sys.prefix.encode(), b"/venv")
    text = text.replace(f"{sys.base_prefix}/".encode(), b"/usr/")
    text = text.replace(f'"{socket.gethostname()}"'.encode(), b'"localhost"')
    assert not re.search(b"PRIVATE KEY|" + re.escape(bytes(source)), text), text
    return text


def anonymous_member(member: bytes, source: Path) -> bytes:
    original = gzip.decompress(member)
    text = anonymous_text(original, source)
    return member if text == original else gzip.compress(text, mtime=0)


def anonymous_archive(archive: bytes, source: Path) -> bytes:
    content = gzip.decompress(archive)
    if anonymous_text(content, source) == content:
        return archive
    packed = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(archive)) as original, tarfile.open(fileobj=packed, mode="w:gz") as copy:
        for member in original:
            text = anonymous_text(original.extractfile(member).read(), source)
            member.size = len(text)
            copy.addfile(member, io.BytesIO(text))
    return packed.getvalue()


def gzip_members(data: bytes) -> Iterator[bytes]:
    while data:
        decompressor = zlib.decompressobj(wbits=31)
        decompressor.decompress(data)
        yield data.removesuffix(decompressor.unused_data)
        data = decompressor.unused_data


def python(source: Path, *arguments: str | Path, exit_code: int = 0, output: IO[bytes] | None = None) -> None:
    """Run Python on the exported release instead of the installed code."""
    path = os.pathsep.join(str(source / folder) for folder in ("trainer", "operator", "."))
    environment = os.environ | {"PYTHONPATH": path, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run([sys.executable, "-P", *arguments], cwd=source, env=environment, stdout=output)
    assert done.returncode == exit_code, done


if __name__ == "__main__":
    main(sys.argv[1])
