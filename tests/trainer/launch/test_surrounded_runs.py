"""Runs with a missing, full or read-only folder succeed or fail clearly, and leave no process behind."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.runs import environment, eventually, manifest, write
from tests.support.trainer.runs import script

PACELINE = shlex.join([sys.executable, "-P", "-m", "paceline.cli"])
AT_ONCE = int(os.environ.get("PACELINE_RUNS_AT_ONCE", "4"))  # 40 take some minutes on two cores


@pytest.fixture
def folder() -> Iterator[Path]:
    """Yield a folder outside /tmp, because these tests mount over /tmp."""
    path = Path(tempfile.mkdtemp(dir="/var/tmp"))
    write(path, script(3, 0), manifest(["python", "train.py"], workers=1))
    yield path
    shutil.rmtree(path)


def processes(folder: Path) -> list[int]:
    """Return the pids of the runs whose results are in this folder."""
    pids, mark = [], f"PACELINE_OUTPUT={folder}".encode()
    for entry in filter(str.isdigit, os.listdir("/proc")):
        try:
            variables = Path("/proc", entry, "environ").read_bytes().split(b"\0")
        except OSError:
            continue
        if any(v.startswith(mark) for v in variables):
            pids.append(int(entry))
    return pids


def mounted(folder: Path, *commands: str) -> subprocess.CompletedProcess[str]:
    """Run these commands in the folder, in a private mount namespace."""
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot mount anything, also not for itself")
    return subprocess.run(
        ["unshare", "--mount", "sh", "-ec", "\n".join(commands)],
        cwd=folder,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


def succeeded(run: Path) -> bool:
    return {"result.json", "weights.safetensors"} <= {file.name for file in run.iterdir()}


READ_ONLY = ("mount --bind . .", "mount -o remount,bind,ro .", 'cd "$PWD"')


@pytest.mark.cluster
def test_read_only_folder_error_suggests_run_dir(folder: Path) -> None:
    done = mounted(folder, *READ_ONLY, f"exec {PACELINE} run training.yaml")
    message = "runs: cannot be written: Read-only file system; choose another folder with --run-dir\n"
    assert (done.returncode, done.stderr) == (2, message)


@pytest.mark.slow
@pytest.mark.cluster
def test_read_only_folder_works_with_run_dir(folder: Path, tmp_path: Path) -> None:
    done = mounted(folder, *READ_ONLY, f"exec {PACELINE} run training.yaml --run-dir {tmp_path}/run")
    assert done.returncode == 0, done.stdout + done.stderr
    assert succeeded(tmp_path / "run")
    assert processes(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kibibytes", "used", "code", "message"),
    [
        (
            32,
            28,
            2,
            "/tmp: cannot be written: No space left on device; set TMPDIR to a folder with free space",
        ),
        (24, 0, 0, "could not write the training summary: [Errno 28] No space left on device"),
    ],
)
@pytest.mark.cluster
def test_full_tmp_is_reported_or_tolerated(folder: Path, kibibytes: int, used: int, code: int, message: str) -> None:
    if Path(sys.executable).is_relative_to("/tmp"):
        pytest.skip("machine: the environment is in /tmp, which this test mounts over")
    full = (f"mount -t tmpfs -o size={kibibytes}k tmpfs /tmp", f"head -c {used}k /dev/zero >/tmp/used")
    done = mounted(folder, *full, f"exec {PACELINE} run training.yaml --run-dir run")
    assert done.returncode == code, done.stdout + done.stderr
    assert message in done.stdout + done.stderr
    assert code or succeeded(folder / "run")
    assert processes(folder) == []


DIES_WITH_A_FULL_TMP = """
import os, torch, paceline
model = torch.nn.Linear(8, 8)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
for step in range(10):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    if step == 5 and not os.path.exists("died"):
        open("died", "w").close()
        os.system("rm -r /tmp/paceline-*/*; cat /dev/zero >/tmp/used")  # else the run has room again at its end
        os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
@pytest.mark.cluster
def test_restart_waits_for_space_in_tmp(folder: Path) -> None:
    if Path(sys.executable).is_relative_to("/tmp"):
        pytest.skip("machine: the environment is in /tmp, which this test mounts over")
    write(
        folder,
        DIES_WITH_A_FULL_TMP,
        manifest(["python", "train.py"], "AllReduce", workers=1, checkpoint={"everySteps": 2}),
    )
    done = mounted(
        folder,
        "mount -t tmpfs -o size=1m tmpfs /tmp",
        f"{PACELINE} run training.yaml --run-dir run >out 2>&1 &",
        "until grep 'No space left on device.*for free space' out || ! kill -0 $!; do sleep 0.1; done",
        "rm /tmp/used",
        "wait $!",
    )
    assert done.returncode == 0, (folder / "out").read_text()
    assert "min for free space" in done.stdout
    assert succeeded(folder / "run")


FILLS_THE_DISK = (
    script(3, 0)
    + """
import os
os.system("cat /dev/zero >small/used 2>/dev/null; (sleep 3; rm small/used) >/dev/null 2>&1 &")
"""
)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
@pytest.mark.cluster
@pytest.mark.sweep_except("Synchronous")
def test_weights_survive_a_briefly_full_disk_at_the_end(folder: Path, strategy: str) -> None:
    write(folder, FILLS_THE_DISK, manifest(["python", "train.py"], strategy, workers=1))
    done = mounted(
        folder,
        "mkdir small",
        "mount -t tmpfs -o size=1m tmpfs small",
        f"{PACELINE} run training.yaml --run-dir small/run",
        "cp -r small/run .",
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "No space left on device" in done.stdout
    assert succeeded(folder / "run")


@pytest.mark.slow
def test_run_survives_sighup_under_nohup_without_home(folder: Path) -> None:
    write(folder, script(20, 0.05), manifest(["python", "train.py"], workers=1))
    bare = {k: v for k, v in environment().items() if k not in ("HOME", "USER", "LOGNAME")}
    words = ["nohup", *shlex.split(PACELINE), "run", "training.yaml", "--run-dir", "run"]
    with open(folder / "out", "w") as out:
        running = subprocess.Popen(words, cwd=folder, env=bare, stdout=out, stderr=subprocess.STDOUT)
    try:
        eventually(lambda: "status " in (folder / "out").read_text())
        running.send_signal(signal.SIGHUP)
        assert running.wait(timeout=230) == 0, (folder / "out").read_text()
    finally:
        running.kill()
        running.wait()
    assert succeeded(folder / "run")
    assert processes(folder) == []


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.scalable
def test_concurrent_runs_all_succeed(folder: Path) -> None:
    document = manifest(["python", "train.py"], "AllReduce", workers=1, runPolicy={"startTimeoutSeconds": 500})
    (folder / "training.yaml").write_text(yaml.safe_dump(document))
    words = [*shlex.split(PACELINE), "run", "training.yaml"]
    runs = [
        subprocess.Popen(
            words, cwd=folder, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        for _ in range(AT_ONCE)
    ]
    outputs = [run.communicate(timeout=500)[0] for run in runs]
    assert [run.returncode for run in runs] == [0] * AT_ONCE, outputs
    run_folders = list((folder / "runs").iterdir())
    assert len(run_folders) == AT_ONCE
    assert all(map(succeeded, run_folders))
    assert processes(folder) == []
