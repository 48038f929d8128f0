"""The built package is complete and works outside this repository."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

import paceline
from tests.releases import FIXTURES

ROOT = Path(__file__).parents[1]
PACKAGES = "paceline,paceline_core,paceline_credentials,paceline_operator"  # layers: import-linter keeps them apart
README = (ROOT / "README.md").read_text()
CONSTRAINTS = ROOT / ".ci/constraints.txt"
# This covers the modules that commands import only once they have reached a cluster or an object store.
IMPORT_THE_CLIENT = """
import importlib, importlib.util, pkgutil
assert importlib.util.find_spec("torch") is None
for name in ("paceline.client", "paceline.diagnosis.reports.sources", "paceline.training.checkpoint.storage", "paceline.base.storage"):
    for module in pkgutil.iter_modules(importlib.import_module(name).__path__):
        importlib.import_module(f"{name}.{module.name}")
"""
# The README runs one script with both commands.
SCRIPT = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(30):
    optimizer.zero_grad()
    (model(torch.ones(1)) - dist.get_rank()).square().sum().backward()
    for parameter in model.parameters():
        dist.all_reduce(parameter.grad)
        parameter.grad /= dist.get_world_size()
    optimizer.step()
print(f"mean rank {model(torch.ones(1)).item():.2f}")
dist.destroy_process_group()
"""
# The command, its exit code, and a part of its output.
CLIENT_COMMANDS = [
    ("paceline --help", 0, "validate"),
    ("paceline completion bash", 0, "paceline"),
    ("paceline validate ../stored/manifest.yaml", 0, "is valid"),
    ("paceline submit train.py --dry-run", 0, "kind: DistributedTraining"),
    ("paceline top ../stored --once", 0, "worker-1"),
    ("paceline report ../stored", 0, "report.html"),
    ("paceline report ../stored ../stored", 0, "comparison.html"),
    ("paceline explain ../stored", 0, "Asynchronous"),
    ("paceline trace ../stored -o trace.json", 0, "trace.json"),
    ("paceline checkpoint verify ../stored", 0, "verified"),
    ("paceline observe -- python --version", 0, "Python"),
    ("paceline list", 2, "kubectl"),
    ("paceline logs digits", 2, "kubectl"),
    ("paceline stacks digits", 2, "kubectl"),
    ("paceline profile digits", 2, "kubectl"),
    ("paceline run train.py", 2, "paceline[trainer]"),
    ("paceline doctor", 2, "paceline[trainer]"),
    ("paceline checkpoint export ../stored weights.safetensors", 2, "paceline[trainer]"),
    ("python -m paceline_operator", 1, "paceline[operator]"),
]


def run(*command: str | Path, cwd: Path, timeout: float = 280) -> str:
    outside = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    done = subprocess.run(command, cwd=cwd, env=outside, capture_output=True, text=True, timeout=timeout)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the source distribution, and with the wheel that is made of it."""
    folder = tmp_path_factory.mktemp("built")
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, ROOT, cwd=folder)
    return folder


def test_wheel_and_sdist_pass_packaging_checks(built: Path) -> None:
    files = sorted(built.iterdir())
    assert [file.suffix for file in files] == [".whl", ".gz"]
    run(sys.executable, "-m", "twine", "check", "--strict", *files, cwd=built)
    run(sys.executable, "-m", "check_wheel_contents", "--toplevel", PACKAGES, files[0], cwd=built)
    with zipfile.ZipFile(files[0]) as wheel:
        (metadata,) = (name for name in wheel.namelist() if name.endswith("/METADATA"))
        page = wheel.read(metadata).decode()
    assert page.endswith(README)


def test_every_package_declares_its_types(built: Path) -> None:
    with zipfile.ZipFile(next(built.glob("*.whl"))) as wheel:
        assert {f"{package}/py.typed" for package in PACKAGES.split(",")} <= set(wheel.namelist())


@pytest.mark.slow
@pytest.mark.cluster
def test_plain_install_is_a_client_without_torch(built: Path, tmp_path: Path) -> None:
    venv.create(tmp_path / "new", symlinks=True)
    programs = tmp_path / "new/bin"
    pip = [sys.executable, "-m", "pip", "--python", programs / "python"]
    run(*pip, "install", "--no-compile", "--constraint", CONSTRAINTS, *built.glob("*.whl"), cwd=tmp_path)
    run(programs / "python", "-c", IMPORT_THE_CLIENT, cwd=tmp_path)
    shutil.copytree(FIXTURES / "a51ea20/trainings/Synchronous", tmp_path / "stored")
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").touch()

    for command, code, expected in CLIENT_COMMANDS:
        program, *arguments = command.split()
        done = subprocess.run(
            [programs / program, *arguments],
            cwd=tmp_path / "code",
            env={"PATH": str(programs), "HOME": str(tmp_path)},  # Without kubectl, no cluster is reached.
            capture_output=True,
            text=True,
        )
        assert done.returncode == code, (command, done.stderr)
        assert expected in (done.stderr if code else done.stdout), (command, done.stdout, done.stderr)
        assert not code or len(done.stderr.splitlines()) == 1, (command, done.stderr)


def install_beside_torch(new: Path, requirement: str) -> None:
    """Install into an environment that already has this one's packages, which pip must leave alone."""
    (packages,) = new.glob("lib/*/site-packages")
    (packages / "existing.pth").write_text(sysconfig.get_path("purelib"))
    (new / "bin/torchrun").write_text(f'#!/bin/sh\nexec {new}/bin/python -m torch.distributed.run "$@"\n')
    (new / "bin/torchrun").chmod(0o755)
    run(new / "bin/python", "-m", "pip", "install", requirement, cwd=new)
    assert [each.name for each in packages.glob("*.dist-info")] == [f"paceline-{paceline.__version__}.dist-info"]


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.sweep_except("folder")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("source", ["folder", "wheel", "git"])
def test_readme_install_runs_and_observes_a_script(built: Path, tmp_path: Path, source: str) -> None:
    install, observe, train = re.findall(
        r"^pip install '(.*?)'.*\n(paceline observe .*)\n(paceline run .*)", README, re.MULTILINE
    )[0]
    requirement = {
        "folder": install.replace("/path/to/paceline", str(ROOT)),
        "wheel": install.replace("/path/to/paceline", str(next(built.glob("*.whl")))),
        "git": install.replace("/path/to/", "") + f" @ git+{ROOT.as_uri()}",
    }[source]
    venv.create(tmp_path / "new", symlinks=True)
    if source == "folder":
        install_beside_torch(tmp_path / "new", requirement)
    else:
        uv = [sys.executable, "-m", "uv", "pip", "install", "--python", tmp_path / "new"]
        run(*uv, "--constraint", CONSTRAINTS, requirement, cwd=tmp_path, timeout=1500)
    where = run(tmp_path / "new/bin/python", "-c", "import paceline; print(paceline.__file__)", cwd=tmp_path)
    assert where.startswith(str(tmp_path))
    (tmp_path / "train.py").write_text(SCRIPT)
    assert "mean rank 1.50" in run(tmp_path / "new/bin/paceline", *train.split()[1:], cwd=tmp_path)
    shutil.rmtree(tmp_path / "runs")
    run("env", f"PATH={tmp_path}/new/bin", "GLOO_SOCKET_IFNAME=lo", *observe.split(), cwd=tmp_path)
    (result,) = tmp_path.glob("runs/*/result.json")
    assert json.loads(result.read_text())["version"] == 30
    shutil.rmtree(tmp_path / "new")  # It takes 6 GB if uv had to copy.


@pytest.mark.slow
def test_make_release_sets_the_version_everywhere(tmp_path: Path) -> None:
    files = run("git", "ls-files", cwd=ROOT).splitlines()
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    run("git", "init", "--quiet", cwd=tmp_path)
    run("git", "add", "--all", cwd=tmp_path)
    output = run("make", "release", "VERSION=7.8.9", f"VENV={sys.prefix}", "--assume-old=pyproject.toml", cwd=tmp_path)
    assert "git tag v7.8.9" in output
    assert {file.name for file in (tmp_path / "dist").iterdir()} == {
        "paceline-7.8.9-py3-none-any.whl",
        "paceline-7.8.9.tar.gz",
        "paceline-7.8.9.tgz",
    }
    assert "\n## 7.8.9, " in (tmp_path / "CHANGELOG.md").read_text()
    assert 'appVersion: "7.8.9"' in (tmp_path / "charts/paceline/Chart.yaml").read_text()
    version = f"(^|[^0-9]){re.escape(paceline.__version__)}"
    search = ["git", "grep", "-lE", version, "--", ":!tests/releases/fixtures"]  # Those never change.
    # These hold the versions of other projects.
    lock = "tests/observability/grafana_library/package-lock.json"
    for name in ("benchmarks/peers.py", "benchmarks/slow_lines/__init__.py", "docs/benchmarks.md", lock):
        assert (tmp_path / name).read_text() == (ROOT / name).read_text()
        search.append(f":!{name}")
    left = subprocess.run(search, cwd=tmp_path, capture_output=True, text=True)
    assert {name for name in left.stdout.split() if "go." not in name} <= {".ci/constraints.txt", "CHANGELOG.md"}
