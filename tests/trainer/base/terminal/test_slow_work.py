"""Slow work is announced, and quick work is not."""

import threading

import pytest

from paceline.base.terminal import slow_work


def test_slow_work_is_announced_while_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_work, "SECONDS", 0.0)
    announced = threading.Event()
    with slow_work.announce("reading", lambda text: announced.set() if text == "reading" else None):
        assert announced.wait(10)


def test_quick_work_is_not_announced() -> None:
    messages: list[str] = []
    with slow_work.announce("reading", messages.append):
        pass
    assert messages == []
