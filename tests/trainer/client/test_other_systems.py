"""The client on macOS and Windows, and `paceline run` on macOS, as far as Linux can check them."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases import FIXTURES

ROOT = Path(__file__).parents[3]
WITHOUT_POSIX = """
import importlib, os, select, shutil, signal, sys
os.supports_dir_fd.clear()
importlib.reload(shutil)
import subprocess, pydantic, rich.progress  # These choose their own implementation by sys.platform.
absent = {
    os: "O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW O_NONBLOCK getuid sched_getaffinity",
    select: "poll epoll POLLIN",
    signal: "SIGRTMAX SIGRTMIN SIGHUP SIGUSR1 SIGUSR2 SIGALRM SIGWINCH pthread_sigmask",
}
for module, names in absent.items():
    for name in names.split():
        delattr(module, name)
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "torch"]))
from paceline import cli
for command in sys.argv[1:]:
    assert cli.main(command.split()) == 0, command
"""


@pytest.mark.slow
def test_client_needs_no_posix_constants(tmp_path):
    (tmp_path / "train.py").touch()
    (tmp_path / "stored").symlink_to(FIXTURES / "5c49047/submitted")
    commands = ["validate -", "submit train.py --storage s3://a --dry-run", "report stored", "top --once"]
    with (ROOT / "manifests/examples/digits.yaml").open() as manifest:
        done = subprocess.run(
            [sys.executable, "-c", WITHOUT_POSIX, *commands],
            cwd=tmp_path,
            stdin=manifest,
            capture_output=True,
            text=True,
        )
    assert done.returncode == 0, done.stderr


@pytest.mark.sweep
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("platform", "packages"), [("win32", ["paceline.client"]), ("darwin", ["paceline"])])
def test_mypy_accepts_the_platform(platform, packages, tmp_path):
    selected = [word for package in packages for word in ("-p", package)]
    command = [sys.executable, "-m", "mypy", "--platform", platform, "--cache-dir", tmp_path, *selected]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
