"""Tests of the release promises: released programs keep working, and data that a release stored still opens."""

from pathlib import Path

RELEASES = ("f05779f", "a51ea20", "5c49047")
FIXTURES = Path(__file__).with_name("fixtures")
SCRIPTS = Path(__file__).with_name("scripts")
