"""Health of the watches."""

import pytest

from paceline_operator.observability.metrics import Metrics
from paceline_operator.watches.watch_health import WatchHealth
from tests.operator.builders import value


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def a_watch() -> tuple[WatchHealth, Clock, Metrics]:
    clock, metrics = Clock(), Metrics()
    return WatchHealth("pods", metrics, clock), clock, metrics


def test_dead_watch_is_detected() -> None:
    watch, clock, _ = a_watch()
    watch.seen("a", "1")
    for version in ("1", "2", "3", "3"):
        watch.listed({"a": version})
        assert watch.problem is None, "the watch may be a little late"
        clock.now += 20
    watch.listed({"a": "3"})
    assert watch.problem == "the watch missed changes to 1 pods"
    watch.seen("a", "3")
    assert watch.problem is None


def test_deleted_object_does_not_mark_the_watch_dead() -> None:
    watch, clock, _ = a_watch()
    watch.listed({"a": "1"})
    clock.now += 100
    watch.listed({"b": "2"})
    clock.now += 100
    assert watch.problem is None


def last_event_time(metrics: Metrics) -> float | None:
    return value(metrics, "paceline_operator_last_watch_event_timestamp_seconds", resource="pods")


def test_watch_is_fresh_when_a_list_shows_nothing_new() -> None:
    watch, clock, metrics = a_watch()
    assert last_event_time(metrics) is None
    watch.checked()
    quiet = last_event_time(metrics)
    assert quiet is not None, "nothing was listed, and nothing was missed"
    for _ in range(2):
        watch.listed({"a": "1"})
        clock.now += 60
    watch.checked()
    assert last_event_time(metrics) == quiet, "it is dead"
    watch.seen("a", "1")
    again = last_event_time(metrics)
    assert again is not None
    assert again > quiet


@pytest.mark.parametrize(
    ("events", "restarts"),
    [
        ("a b c", 0),  # the list that the first watch begins with
        ("a b c a b c", 1),
        ("a b c c a b c a", 2),
        ("a b +d d a b", 1),  # an object that came after the list
        ("a -a a", 0),
        ("a -a +b b b", 2),
        ("a b d a b d", 1),
    ],
)
def test_relisting_known_objects_counts_as_a_watch_restart(events: str, restarts: int) -> None:
    """`a` comes from a list, `+a` from a watch event, and `-a` is a deletion."""
    watch, _, metrics = a_watch()
    for word in events.split():
        watch.seen(word.strip("+-"), None if word[0] == "-" else "1", first=word[0] not in "+-")
    assert (value(metrics, "paceline_operator_watch_restarts_total", resource="pods") or 0) == restarts


def test_objects_deleted_without_an_event_are_forgotten() -> None:
    watch, clock, _ = a_watch()
    watch.seen("announced", "1")
    for _ in range(2):
        watch.listed({"announced": "1", "unannounced": "2"})
        clock.now += 60
    assert watch.problem is not None
    watch.listed({})
    watch.listed({})
    assert watch.problem is None
    assert "announced" not in repr(vars(watch))


def test_object_newer_than_the_list_is_not_forgotten() -> None:
    watch, clock, _ = a_watch()
    watch.seen("a", "1")
    for versions in ({}, {"a": "1"}, {"a": "1"}):
        watch.listed(versions)
        clock.now += 60
    assert watch.problem is None
