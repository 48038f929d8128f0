"""Let the test cluster's trainer image use the virtual environment's packages, instead of a 6 GB copy of them.

The cluster mounts the environment's site-packages into every container. The image holds links to the declared
dependencies only, so an import that pyproject.toml does not declare still fails in a pod.

    venv_packages.py links FOLDER [PACKAGE ...]   create the links in a folder, by default for the trainer image
    venv_packages.py container-spec               print containerd's base runtime spec, with the mount
    venv_packages.py mount                        print the mount as SOURCE:TARGET:ro
"""

import json
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterable, Iterator
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

SITE_PACKAGES = sysconfig.get_path("purelib")
MOUNT_POINT = "/mnt/venv-packages"


def with_dependencies(requirements: Iterable[str]) -> Iterator[metadata.Distribution]:
    """Yield the installed distributions that these requirements need, directly or indirectly."""
    pending = [(Requirement(text), "") for text in requirements]
    seen = set()
    while pending:
        requirement, parent_extra = pending.pop()
        if requirement.marker and not requirement.marker.evaluate({"extra": parent_extra}):
            continue
        distribution = metadata.distribution(requirement.name)
        yield distribution
        for extra in ("", *requirement.extras):
            if (distribution.name, extra) not in seen:
                seen.add((distribution.name, extra))
                pending += [(Requirement(text), extra) for text in distribution.requires or ()]


def create_links(folder: Path, packages: list[str]) -> None:
    """Link the top-level files and folders of these packages, or of the trainer image's, and of their dependencies."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    distributions = with_dependencies(packages or [*project["dependencies"], *extras["trainer"], *extras["examples"]])
    records = {distribution.name: distribution for distribution in distributions}.values()
    names = {line.split(",")[0].split("/")[0] for each in records for line in each.read_text("RECORD").splitlines()}
    folder.mkdir()
    for name in names - {"..", "__pycache__"}:
        (folder / name).symlink_to(f"{MOUNT_POINT}/{name}")


def container_spec() -> dict:
    """Return containerd's default spec with the mount, and without the limits that CRI would drop from it."""
    spec = json.loads(subprocess.check_output(["ctr", "oci", "spec"]))
    del spec["process"]["rlimits"]
    mount = {"destination": MOUNT_POINT, "type": "bind", "source": SITE_PACKAGES, "options": ["rbind", "ro"]}
    spec["mounts"].append(mount)
    return spec


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["links", folder, *packages]:
            create_links(Path(folder), packages)
        case ["container-spec"]:
            print(json.dumps(container_spec()))
        case ["mount"]:
            print(f"{SITE_PACKAGES}:{MOUNT_POINT}:ro")
        case _:
            sys.exit(__doc__)
