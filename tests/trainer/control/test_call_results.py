"""Values that all workers have given each other, for one that takes a lost one's place and asks for them again."""

import pytest

from paceline.control import call_results
from paceline.control.call_results import CallCache

NOBODY = {0: 0, 1: 0}


def test_one_in_a_lost_workers_place_finds_what_was_answered_there() -> None:
    made = CallCache()
    made.keep(["a", "b"], NOBODY, {0: "0:1", 1: "0:1"}, in_steps=False)
    made.keep(["c", "d"], NOBODY, {0: "0:2", 1: "0:9"}, in_steps=True)
    assert made.find(1, 1, "0:1") == ["a", "b"]
    assert made.find(1, 0, "0:1") is None, "the same process asks for what comes next"
    assert made.find(1, 1, "0:9") == ["c", "d"]
    assert made.find(1, 1, "0:2") is None, "another worker was there"


def test_calls_of_steps_are_forgotten_when_nobody_can_need_them(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(call_results.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(call_results, "HELD_BYTES", 2_000)
    made = CallCache()
    made.keep(["epoch"], {0: 0}, {0: "end"}, in_steps=False)
    for step in range(100):
        now[0] += 60
        made.keep(["value"], {0: 0}, {0: str(step)}, in_steps=True)
    assert made.find(0, 1, "3") is None
    assert made.find(0, 1, "99") == ["value"]
    assert made.find(0, 1, "end") == ["epoch"]
    assert made.is_complete
    for step in range(100):
        made.keep(["value"], {0: 0}, {0: f"{step} at once"}, in_steps=True)
    assert not made.is_complete, "some are of the last two minutes"


def test_those_between_epochs_are_all_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_results, "HELD_BYTES", 2_000)
    made = CallCache()
    for epoch in range(100):
        made.keep(["value"], {0: 0}, {0: str(epoch)}, in_steps=False)
    assert not made.is_complete
