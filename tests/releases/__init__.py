"""Tests of the release promises: released programs keep working, and data that a release stored still opens."""

from pathlib import Path

RELEASES = ("f05779f", "a51ea20", "5c49047", "d6ab2bd6", "7b1c5131", "610d7481", "2fecea2f", "115dff21", "024f7433")
FIXTURES = Path(__file__).with_name("fixtures")
SCRIPTS = Path(__file__).with_name("scripts")


def version_of(release: str) -> str:
    return (FIXTURES / release / "version.txt").read_text().strip()
