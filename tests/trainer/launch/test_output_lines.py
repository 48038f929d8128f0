"""Progress bars and other unterminated lines are shown and logged while they are drawn."""

import sys
from pathlib import Path

import pytest

from paceline.launch.local.replica import Replica, Start
from paceline.launch.processes.output_lines import MAX_LINE_BYTES, PARTIAL_LINE_SECONDS, OutputLines
from tests.support.runs import eventually

LATER = PARTIAL_LINE_SECONDS + 1


@pytest.mark.parametrize(
    ("pieces", "shown"),
    [
        ([b"one\ntw", b"o\n"], [[b"one"], [b"two"]]),
        ([b"windows\r\n", b"\n"], [[b"windows"], [b""]]),
        ([b"\r 1%\r 2%\r 3%", b"\r100%\n"], [[], [b"100%"]]),  # as tqdm draws
        ([b" 1%\r 2%\r", b" 3%\r\n"], [[], [b" 3%"]]),  # as pip does
        ([b" 1%\r", b"\n"], [[], [b" 1%"]]),
        (["\u2192".encode()[:2], "\u2192".encode()[2:] + b"\n"], [[], ["\u2192".encode()]]),
    ],
)
def test_lines_match_what_a_terminal_would_show(pieces: list[bytes], shown: list[list[bytes]]) -> None:
    lines = OutputLines(0)
    assert [lines.feed(piece, 1) for piece in pieces] == shown
    assert lines.end() == []


def test_progress_bar_is_sampled_periodically() -> None:
    lines, shown = OutputLines(0), []
    for i in range(100):
        shown += [(i, line) for line in lines.feed(b"\r%d%%" % i, i * PARTIAL_LINE_SECONDS / 10)]
    assert shown == [(i, b"%d%%" % i) for i in range(10, 100, 10)]
    assert lines.feed(b"\r100%\n", 1000) == [b"100%"]


def test_unchanged_partial_line_is_shown_once() -> None:
    lines = OutputLines(0)
    assert lines.feed(b"loading...", 1) == []
    assert lines.feed(b"", LATER) == [b"loading..."]
    assert lines.feed(b"", 2 * LATER) == []
    assert lines.feed(b" done\n", 3 * LATER) == [b"loading... done"]


def test_unterminated_last_line_is_shown() -> None:
    lines = OutputLines(0)
    assert lines.feed(b"\r50%\r60%", 1) == []
    assert lines.end() == [b"60%"]


@pytest.mark.parametrize("piece", [b"." * 1000, b"\r" + b"." * 1000, b"\r"])
def test_partial_line_buffer_is_bounded(piece: bytes) -> None:
    lines = OutputLines(0)
    shown = [line for _ in range(3000) for line in lines.feed(piece, 1)]
    assert len(lines._rest) <= MAX_LINE_BYTES
    assert len(b"".join(shown)) + len(lines._rest) >= (3_000_000 if piece[0] == ord(".") else 0)


def test_progress_bar_reaches_log_and_display_while_drawn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paceline.launch.processes.output_lines.PARTIAL_LINE_SECONDS", 0.2)
    draws = "import sys, time\nfor i in range(1000): sys.stdout.write(f'\\r{i}%'); sys.stdout.flush(); time.sleep(0.05)"
    shown: list[str] = []
    start = Start("worker-0", [sys.executable, "-c", draws], {}, tmp_path, tmp_path / "log", tmp_path / "failure", ())
    replica = Replica(start, lambda _, lines: shown.extend(lines))
    try:
        eventually(lambda: len(shown) > 2)
        assert replica.code() is None
        numbers = [int(line.removesuffix("%")) for line in shown]
        assert numbers == sorted(set(numbers))
        assert f"\r{numbers[-1]}%".encode() in (tmp_path / "log").read_bytes()
    finally:
        replica.process.kill()
        replica.process.wait()
        replica.output.drain(10)


def test_large_output_loses_no_lines() -> None:
    lines = OutputLines(0)
    assert sum(len(lines.feed(b"a line\n" * 9_000, 1)) for _ in range(100)) == 900_000
