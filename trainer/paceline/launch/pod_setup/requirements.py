"""Install a submitted project's requirements in a pod, into a virtual environment on top of the image's packages."""

import os
import subprocess
import sys
import tomllib
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path

from paceline.base.terminal import script_warnings
from paceline.launch.pod_setup import private_sources
from paceline.launch.pod_setup.image_python import ImagePython
from paceline.launch.startup import paceline_runtime
from paceline_core.errors import UsageError

REQUIREMENTS = "requirements.txt"
PROJECT = "pyproject.toml"
TORCH_INDEX = "torch-index"  # In the Python's prefix: the index from which the image got its PyTorch, if not pip's.
PINS = "PIP_CONSTRAINT"  # NGC's images pin all of their packages with it.
CONFLICT = "ResolutionImpossible"  # In pip's output.
OPTIONS = ("--no-cache-dir", "--disable-pip-version-check", "--no-input", "--no-warn-script-location")
ADVICE = "correct it, or set PIP_INDEX_URL to an index that pods can reach"
NO_PYTHON = "the image has no Python 3 on its PATH; set PATH in the container's `env`"


def packages(environment: Path) -> list[str]:
    """Return a virtual environment's site-packages folder as a list, which is empty if it does not exist."""
    return [str(folder) for folder in environment.glob("lib/*/site-packages")]


def install(code: Path, script_folder: Path, environment: Path) -> None:
    """Install the requirements listed in `code` and `script_folder` into the virtual environment `environment`.

    Raises UsageError.

    Only the top folder's requirements.txt must install. Other lists may describe more than the script needs.
    """
    python = None
    for folder in dict.fromkeys([code, script_folder]):
        file, arguments, private = _listed_in(folder, code)
        if not arguments:
            continue
        python = python or ImagePython.find()
        if python is not None and _install(python, arguments, private, folder, environment):
            continue
        problem = f"pip could not install {file.relative_to(code)}: {ADVICE if python else NO_PYTHON}"
        if file == code / REQUIREMENTS:
            raise UsageError(problem)
        _warn(problem)
    own = _version("torch", packages(environment))
    if own and python and (version := _version("torch", python.path)):
        _warn(
            f"the requirements replace the image's torch {version} with {own}, which every pod downloads, "
            "and which servers do not get; remove that requirement, or build an image with it"
        )


def _listed_in(folder: Path, code: Path) -> tuple[Path, list[str], set[str]]:
    """Find a folder's requirements.txt or pyproject.toml.

    Return the file, pip's arguments for installing its requirements, and the private packages, which must not be looked
    up in a public index.
    """
    if (folder / REQUIREMENTS).is_file():
        return folder / REQUIREMENTS, ["--requirement", REQUIREMENTS], set()
    project = folder / PROJECT
    folders = [each for each in (folder, *folder.parents) if each.is_relative_to(code)]
    try:
        listed = list(map(str, tomllib.loads(project.read_text("utf-8"))["project"]["dependencies"]))
        private = private_sources.names(listed, folders, os.environ.get("PIP_INDEX_URL", ""))
    except (FileNotFoundError, KeyError):
        return project, [], set()
    except (ValueError, TypeError, AttributeError) as error:
        _warn(f"{PROJECT} cannot be read, so its dependencies are not installed: {error}")
        return project, [], set()
    if left_out := private.intersection(map(private_sources.name_of, listed)):
        _warn(
            f"not installing {', '.join(sorted(left_out))}, because pip does not use the sources that {PROJECT} "
            f"names; list the URLs or paths in a {REQUIREMENTS}, or set PIP_INDEX_URL to the project's index"
        )
    public = [requirement for requirement in listed if private_sources.name_of(requirement) not in private]
    return project, ["--", *public] if public else [], private


def _frozen(name: str, path: Sequence[str]) -> str:
    """Return a pip constraint that pins a package to its installed version, or forbids it if it is not installed."""
    version = _version(name, path)
    return f"{name}<0" if version is None else f"{name}==={version}"


def _install(python: ImagePython, arguments: list[str], private: set[str], folder: Path, environment: Path) -> bool:
    """Run pip in a virtual environment, and return True if it succeeds.

    The environment includes the image's packages, so pip keeps those that satisfy the requirements.
    """
    scratch = environment / "tmp"  # The root file system may be read-only.
    if not environment.exists():
        if subprocess.run([python.program, "-I", "-m", "venv", "--without-pip", environment], check=False).returncode:
            return False
        # `system_site_packages` would miss the image's packages if they are in a virtual environment too.
        lines = [f"import site; site.addsitedir({path!r})\n" for path in python.sites]
        Path(packages(environment)[0], "image.pth").write_text("".join(lines))
        scratch.mkdir()
    index_file = Path(python.prefix, TORCH_INDEX)
    index = ["--extra-index-url", index_file.read_text().strip()] if index_file.is_file() else []
    pip = [str(environment / "bin/python"), *_pip(python), "install", *OPTIONS, *index]
    if private:  # Another dependency may require one of them.
        frozen = scratch / "private.txt"
        frozen.write_text("\n".join(_frozen(name, [*packages(environment), *python.path]) for name in private))
        pip += ["--constraint", str(frozen)]
    # With this constraint, pip chooses the torchvision that was built for the image's torch, and not the newest.
    constraint = scratch / "torch.txt"
    constraint.write_text(f"torch=={version}\n" if (version := _version("torch", python.path)) else "")
    keeping_torch = [*pip, "--constraint", str(constraint), *arguments]
    variables = _variables(scratch)
    succeeded, has_conflict = _run(keeping_torch, folder, variables)
    if has_conflict and (pins := variables.pop(PINS, "")):
        print(f"paceline: trying again without the versions that {PINS} pins in {pins}, except torch's", flush=True)
        succeeded, has_conflict = _run(keeping_torch, folder, variables)
    if has_conflict:
        print("paceline: trying again without keeping the image's torch", flush=True)
        succeeded, _ = _run([*pip, *arguments], folder, variables)
    return succeeded


def _pip(python: ImagePython) -> list[str]:
    """Return the Python arguments that run pip: the image's pip, or else the one in the pod's copy of Paceline."""
    safe_path = ["-P"] if python.is_recent else []
    if paceline_runtime.IS_COPY and not python.has_pip:
        return [*safe_path, os.path.join(paceline_runtime.unpacked("pip"), "pip/__pip-runner__.py")]
    return [*safe_path, "-m", "pip"]


def _variables(scratch: Path) -> dict[str, str]:
    """Return the environment variables with which to run pip."""
    variables = {**os.environ, "TMPDIR": str(scratch), "GIT_TERMINAL_PROMPT": "0"}
    if paceline_runtime.IS_COPY:  # Otherwise pip would look for a requirement `paceline` in its index.
        paths = [os.path.join(paceline_runtime.ROOT, "metadata"), os.environ.get("PYTHONPATH")]
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    return variables


def _run(command: list[str], folder: Path, variables: Mapping[str, str]) -> tuple[bool, bool]:
    """Run pip and show its output. Return whether it succeeded, and whether the versions conflict."""
    has_conflict = False
    with subprocess.Popen(
        command, cwd=folder, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
    ) as pip:
        for line in pip.stdout or ():
            print(line, end="", flush=True)
            has_conflict = has_conflict or CONFLICT in line
    return pip.returncode == 0, has_conflict


def _version(name: str, path: Sequence[str]) -> str | None:
    """Return the version of the first package with this name on a search path, or None."""
    return next((found.version for found in metadata.distributions(name=name, path=list(path))), None)


def _warn(text: str) -> None:
    print(script_warnings.PREFIX + text, file=sys.stderr, flush=True)
