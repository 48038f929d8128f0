"""What takes long says so, and what does not is silent."""

import threading

import pytest

from paceline.terminal import slow_work


def test_it_is_told_while_it_lasts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_work, "SECONDS", 0.0)
    said = threading.Event()
    with slow_work.announce("reading", lambda text: said.set() if text == "reading" else None):
        assert said.wait(10)


def test_what_is_over_at_once_says_nothing() -> None:
    told: list[str] = []
    with slow_work.announce("reading", told.append):
        pass
    assert told == []
