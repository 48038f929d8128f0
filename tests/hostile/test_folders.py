"""`report`, `top`, `trace` and `--replay` reject a hostile run folder or show it safely, within limits."""

import io
import os
import re
from contextlib import redirect_stderr, redirect_stdout, suppress
from pathlib import Path

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from paceline import cli
from paceline.training.backends.parameter_server.server.sequencer import read_arrivals
from paceline_core.errors import ReplayError
from paceline_core.story.events import REPLACED, Attempt, Events, Incident
from paceline_core.story.timeline import Span, StallStacks, Timeline
from tests.support.hostile_folders import ROWS, arguments
from tests.support.seeds import examples

from . import folders
from .checks import check_output, limited
from .folders import FOLDERS, SECRET

REAL = [
    ("time=inf", "report"),
    ("a line of 10 MB", "report"),
    ("100,000 workers", "report"),
    ("deep JSON", "top"),
    ("JSON of 10 million lists", "report"),
    ("150,000 workers", "top"),
    ("a trace of 10 million lists", "trace"),
    ("a log of 1 GB", "report"),
]


def seen(folder: Path) -> dict[str, str]:
    """Return the contents of all files under a folder."""
    return {str(p): p.read_text() for p in folder.rglob("*") if p.is_file()}


LARGE = {
    ("100,000 workers", "report"): [pytest.mark.slow],
    ("100,000 reasons", "report"): [pytest.mark.slow, pytest.mark.sweep],
    ("a quote that does not end", "report"): [pytest.mark.slow],
}


@pytest.mark.parametrize(("name", "command"), [pytest.param(*row, marks=LARGE.get(row, ())) for row in ROWS])
def test_hostile_run_folder_is_rejected_or_shown_safely(
    name: str, command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    case, run = FOLDERS[name], folders.make(tmp_path, name)
    before, words = seen(tmp_path / "outside"), arguments(command, run)
    code = cli.main(words)
    out, err = capsys.readouterr()
    assert code == (case.code if case.message else 0), err
    assert case.message in err
    assert len(out + err) < 30_000
    check_output(out + err)
    assert seen(tmp_path / "outside") == before
    assert sorted(p.name for p in tmp_path.iterdir() if p.name not in ("good", "good.yaml")) == ["outside", "run"]
    check_written(run)
    assert SECRET not in out + err


def check_written(run: Path) -> None:
    """Check that the report and trace are private new files that leak nothing from outside the run folder."""
    for path in (run / "report.html", run / "trace.json"):
        if path.is_file() and not path.is_symlink():
            assert path.stat().st_mode & 0o777 == 0o600
            assert SECRET not in path.read_text()
            assert len(path.read_text()) < 1_000_000
            check_output(path.read_text().replace("\t", " "))
    assert not list(run.glob(".paceline-*"))


@pytest.mark.parametrize(("name", "command"), REAL)
@pytest.mark.real_start
@pytest.mark.slow
def test_hostile_run_folder_uses_little_memory(name: str, command: str, tmp_path: Path) -> None:
    limited(*arguments(command, folders.make(tmp_path, name)), cwd=tmp_path, codes=(0, 2))


def test_report_output_handles_symlinks_and_devices(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folders.a_good_run(tmp_path / "run")
    (tmp_path / "link.html").symlink_to("target.html")
    (tmp_path / "target.html").write_text("as it was")
    assert cli.main(["report", str(tmp_path / "run"), "-o", str(tmp_path / "link.html")]) == 0
    assert (tmp_path / "target.html").read_text() == "as it was"
    assert not (tmp_path / "link.html").is_symlink()
    assert cli.main(["report", str(tmp_path / "run"), "-o", "/dev/null"]) == 0
    assert Path("/dev/null").is_char_device()
    with (tmp_path / "shown.html").open("w") as file:
        (tmp_path / "stdout").symlink_to(f"/proc/self/fd/{file.fileno()}")  # as /dev/stdout is one
        assert cli.main(["report", str(tmp_path / "run"), "-o", str(tmp_path / "stdout")]) == 0
    rendered_at = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d UTC")  # A new minute may begin between the two pages.
    shown, linked = (rendered_at.sub("", (tmp_path / name).read_text()) for name in ("shown.html", "link.html"))
    assert shown == linked


def test_broken_run_folder_does_not_break_top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    folders.a_good_run(tmp_path / "runs/good")
    folders.a_good_run(tmp_path / "runs/broken")
    (tmp_path / "runs/broken/endpoints.json").write_text("{")
    (tmp_path / "runs/broken/result.json").unlink()
    os.utime(tmp_path / "runs/good/manifest.yaml")
    assert cli.main(["top"]) == 0


FILES = ("result.json", "status.json", "steps.csv", "traces/worker-0.json", "manifest.yaml", "arrivals-ps-0.csv")
FILES += ("events.json", "timeline.json")
PIECES = st.sampled_from(
    [
        "inf",
        "nan",
        "NaN",
        "Infinity",
        "-1",
        "1e300",
        "1e999",
        "9" * 30,
        "9" * 5000,
        "null",
        "[]",
        "{}",
        '"',
        ",",
        "\n",
        "\x00",
        "\x1b[31m",
        "²",
        "\\ud800",
        "[" * 2000,
        "true",
        "-0.0",
        "5e-324",
        "1e-9",
        "0",
        "\r",
        "<b>",
        "\u202e",
        ":",
        "x" * 70_000,
    ]
)
EDITS = st.lists(
    st.tuples(st.sampled_from(FILES), st.floats(0, 1), st.integers(0, 8), PIECES | st.binary(max_size=4)),
    min_size=1,
    max_size=6,
)


@pytest.fixture(scope="module")
def good(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("fuzz") / "run"
    folders.a_good_run(folder)
    incident = Incident(60, 1, "worker-1", REPLACED, folders.ESCAPE, node=folders.ESCAPE, log=folders.ESCAPE)
    points = ((1.0, 0.5, 0.25, 2.0), (70.0, 0.4, 0.25, 1.0))
    spans = (Span(11, 58, 1, 20), Span(70, 90, 21, 29))
    timeline = Timeline(1, 10, 90, True, spans, points, {"worker-0": points}, (StallStacks(59, folders.ESCAPE),))
    (folder / "events.json").write_bytes(msgspec.json.encode(Events((Attempt(1, 5),), (incident,))))
    (folder / "timeline.json").write_bytes(msgspec.json.encode([timeline]))
    return folder


@pytest.mark.slow
@settings(deadline=None, max_examples=examples(100))
@example([("status.json", 0.5, 0, b"\xff")])
@given(EDITS)
def test_fuzzed_run_folder_is_shown_or_rejected(good: Path, edits: list[tuple[str, float, int, str | bytes]]) -> None:
    before = {name: (good / name).read_bytes() for name in FILES}
    try:
        for name, at, gone, new in edits:
            data = (good / name).read_bytes()
            offset = int(at * len(data))
            new = new.encode("utf-8", errors="surrogatepass") if isinstance(new, str) else new
            (good / name).write_bytes(data[:offset] + new + data[offset + gone :])
        shown = io.StringIO()
        with redirect_stdout(shown), redirect_stderr(shown):
            for words in (
                ["report"],
                ["describe"],
                ["describe", "-o", "json"],
                ["trace"],
                ["top"],
                ["top", "-o", "json"],
            ):
                assert cli.main([*words, str(good)]) in (0, 2)
        check_output(shown.getvalue())
        check_written(good)
        read(good)
    finally:
        for name, data in before.items():
            (good / name).write_bytes(data)
        for name in ("report.html", "trace.json"):
            (good / name).unlink(missing_ok=True)


def read(folder: Path) -> None:
    with suppress(ReplayError):
        read_arrivals(folder / "arrivals-ps-0.csv")
