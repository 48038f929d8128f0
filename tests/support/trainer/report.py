"""Helpers for trainer/cli/test_report.py and the tests that build on it."""

from html.parser import HTMLParser
from pathlib import Path

from paceline.diagnosis.reports.sources import run_folders
from tests.support.run_builders import a_result, a_run, a_status


def a_run_without_steps(folder: Path) -> run_folders.Run:
    """Create a run that was interrupted before its workers joined."""
    return a_run(folder, result=a_result(a_status(version=0), "Interrupted", workers=[], goodput=None))


class Reader(HTMLParser):
    """A parser that collects a page's loaded resources, elements and text."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.loads: list[str] = []
        self.tags: list[str] = []
        self.words = ""
        self.polylines: list[int] = []  # points of each
        self._in = ""
        self.feed(text)
        self.words = " ".join(self.words.split())

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self._in = tag
        for name, value in attributes:
            if name in ("src", "href", "srcset", "action", "data", "poster") or name.startswith("on"):
                self.loads.append(value or "")
            if tag == "polyline" and name == "points":
                self.polylines.append(len((value or "").split()))

    def handle_data(self, data: str) -> None:
        self.words += data + " "
