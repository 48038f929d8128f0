"""Helpers for hostile/test_folders.py and the tests that build on it."""

import shutil
from pathlib import Path

from tests.hostile import folders
from tests.hostile.folders import FOLDERS

ROWS = [(name, command) for name, case in FOLDERS.items() for command in case.commands]


def arguments(command: str, run: Path) -> list[str]:
    if command == "replay":
        good = run.parent / "good.yaml"
        folders.a_good_run(run.parent / "good")
        shutil.copy(run.parent / "good/manifest.yaml", good)
        return ["run", str(good), "--replay", str(run), "--run-dir", str(run.parent / "new")]
    return [command, str(run)]
