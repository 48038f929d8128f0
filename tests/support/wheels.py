"""Tiny wheels, for tests that install a requirement without a network."""

import zipfile
from pathlib import Path


def write_wheel(folder: Path, name: str, version: str, requires: str = "") -> None:
    """Write a wheel with one module, whose ANSWER is 42."""
    information = f"{name}-{version}.dist-info"
    requirement = f"Requires-Dist: {requires}\n" if requires else ""
    files = {
        f"{name}.py": "ANSWER = 42\n",
        f"{information}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requirement}",
        f"{information}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{information}/RECORD": "",
    }
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)


def write_requirements(folder: Path, *more: str) -> None:
    """Write a requirements.txt that installs the module `tiny` from the same folder."""
    write_wheel(folder, "tiny", "1.0")
    (folder / "requirements.txt").write_text("\n".join(["--no-index", "--find-links .", "tiny==1.0", *more]))
