"""Results of collective calls are cached for replacements that replay them."""

import pytest

from paceline.training.control import call_results
from paceline.training.control.call_results import CallCache

NOBODY = {0: 0, 1: 0}


def test_replacement_finds_cached_call_results() -> None:
    cache = CallCache()
    cache.keep(["a", "b"], NOBODY, {0: "0:1", 1: "0:1"}, in_steps=False)
    cache.keep(["c", "d"], NOBODY, {0: "0:2", 1: "0:9"}, in_steps=True)
    assert cache.find(1, 1, "0:1") == ["a", "b"]
    assert cache.find(1, 0, "0:1") is None, "the same process asks for what comes next"
    assert cache.find(1, 1, "0:9") == ["c", "d"]
    assert cache.find(1, 1, "0:2") is None, "another worker was there"


def test_old_per_step_results_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(call_results.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(call_results, "HELD_BYTES", 2_000)
    cache = CallCache()
    cache.keep(["epoch"], {0: 0}, {0: "end"}, in_steps=False)
    for step in range(100):
        now[0] += 60
        cache.keep(["value"], {0: 0}, {0: str(step)}, in_steps=True)
    assert cache.find(0, 1, "3") is None
    assert cache.find(0, 1, "99") == ["value"]
    assert cache.find(0, 1, "end") == ["epoch"]
    assert cache.is_complete
    for step in range(100):
        cache.keep(["value"], {0: 0}, {0: f"{step} at once"}, in_steps=True)
    assert not cache.is_complete, "some are of the last two minutes"


def test_evicting_epoch_results_marks_cache_incomplete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_results, "HELD_BYTES", 2_000)
    cache = CallCache()
    for epoch in range(100):
        cache.keep(["value"], {0: 0}, {0: str(epoch)}, in_steps=False)
    assert not cache.is_complete
