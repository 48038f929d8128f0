"""Where workers are, as shard 0 keeps it for those that go on in their place."""

from dataclasses import replace
from typing import Any

import pytest

from paceline.control.snapshot_store import SnapshotStore
from paceline.data.loop_inference import LoopTracker
from paceline.recovery import snapshot_schedule
from paceline.recovery.host import ResumeHost
from paceline.recovery.resume import Resume
from paceline.recovery.script_state import ScriptState
from paceline.telemetry.worker.phase_clock import PhaseClock
from paceline.transport.frames import SUPERSEDES, FrameKind, Header


def told(step: int, incarnation: int = 0, worker: int = 1, optimizers: int = 1) -> Header:
    return Header(FrameKind.KEPT, b"0" * 16, worker, incarnation, step, bucket=optimizers)


def test_who_goes_on_repeats_a_step_at_least() -> None:
    places = SnapshotStore()
    for step in (0, 4, 7):
        places.record(told(step), b"%d" % step)
    assert [places.of(1, 1, made) for made in (9, 8, 7, 4)] == [b"7", b"7", b"4", b"7"]
    assert places.at(1, 7) == b"7"
    assert places.at(1, 0) is None, "two are kept"


def test_every_optimizer_repeats_one() -> None:
    places = SnapshotStore()
    for step in (4, 6):
        places.record(told(step, optimizers=2), b"%d" % step)
    assert [places.of(1, 1, made) for made in (6, 7, 8)] == [b"4", b"4", b"6"]


def test_before_the_first_update_the_beginning_is_the_place() -> None:
    places = SnapshotStore()
    places.record(told(0), b"begin")
    assert places.of(1, 1, 0) == b"begin"


def test_a_process_goes_on_in_the_place_of_an_earlier_one_alone() -> None:
    places = SnapshotStore()
    places.record(told(3, incarnation=5), b"3")
    assert places.of(1, 5, 4) == b""
    assert places.of(2, 6, 4) == b""
    places.record(told(9, incarnation=4), b"late, of one whose place was taken")
    assert places.of(1, 6, 10) == b"3"


def test_it_takes_the_place_once_however_often_it_connects() -> None:
    places = SnapshotStore()
    assert [places.begins(1, its) for its in (2, 2, 5, 5, 5, 7)] == [False, False, True, False, False, True]


def test_a_place_that_has_grown_too_large_is_forgotten() -> None:
    places = SnapshotStore()
    places.record(told(3), b"3")
    places.record(told(5), b"")
    assert places.of(1, 1, 6) == b""


def test_from_a_place_that_stands_alone_one_goes_on_though_it_repeats_no_step() -> None:
    places = SnapshotStore()
    places.record(told(3), b"3")
    places.record(replace(told(5), flags=SUPERSEDES), b"5")
    assert places.of(1, 1, 5) == b"5"
    places.record(told(7), b"7")
    assert [places.of(1, 1, made) for made in (6, 7, 8)] == [b"5", b"5", b"7"]


SEQUENCES: dict[
    str, tuple[int, list[Any], list[int]]
] = {  # optimizers; "ask", or an optimizer that steps; steps of places
    "a step for each batch": (1, ["ask", 0, "ask", 0, "ask", "ask"], [0, 1, 2]),
    "four batches for a step": (1, ["ask", "ask", "ask", "ask", 0, "ask", "ask", "ask", "ask", 0, "ask"], [0, 1, 2]),
    "two steps with a batch": (1, ["ask", 0, 0, "ask", 0, 0, "ask"], [0, 2, 4]),
    "two optimizers": (2, ["ask", 0, 1, "ask", 0, 1, "ask"], [0, 2, 4]),
    "three steps of one for each of the other": (2, ["ask", 0, "ask", 0, "ask", 0, 1, "ask", 0, "ask"], [0, 4]),
    "evaluation before training": (1, ["ask", "ask", "ask", 0, "ask"], [0, 1]),
    "a mean in each step": (1, ["ask", 0, "mean", "ask", "mean", 0, "ask", 0, "mean", "ask"], [0, 1, 2, 3]),
    "a mean in some steps": (1, ["ask", 0, "mean", "ask", 0, "ask", 0, "ask", 0, "ask"], [0, 1, 2, -3, -4]),
    "a mean after the steps of two": (2, ["ask", 0, 1, "mean", "ask", 0, 1, "mean", "ask"], [0, 2, 4]),
}


@pytest.mark.parametrize("name", SEQUENCES)
def test_places_are_kept_where_a_step_has_just_ended(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from paceline.data.policy import DataPolicy
    from paceline.data.position import Iteration
    from paceline.data.remainder import Division

    class Sets:
        rank, world_size, division, ended = 0, 1, Division(0, 1), ()
        policy = DataPolicy()

        def loader_states(self, positions: object) -> dict[int, Any]:
            return {}

        def knows_prefetch_depth(self) -> bool:
            return True

        def record_gradient(self, at: float | None) -> None:
            """Nobody looks at it here."""

        def positions(self) -> dict[int, Any]:
            return {}

        def training(self) -> bool:
            return False

        def has_reached_positions(self) -> bool:
            return True

    class Trained:
        number, shared = 0, (0, 0)
        optimizer: Any = type("", (), {"param_groups": ()})()

    count, sequence, expected = SEQUENCES[name]
    monkeypatch.setattr(snapshot_schedule, "MIN_INTERVAL", 0.0)
    monkeypatch.setattr(snapshot_schedule, "MIN_INTERVAL_PER_WORKER", 0.0)
    monkeypatch.setattr(snapshot_schedule, "COST_FACTOR", 0)
    kept, trained = list[int](), [Trained() for _ in range(count)]

    class Host(ResumeHost):
        groups = trained
        publishes_snapshots = True

        def publish_snapshot(self, step, state):
            kept.append(step if state else -step)

    state = Resume(ScriptState(LoopTracker(Sets(), PhaseClock())), Host(), lambda *_: None)
    it = Iteration(0, steps=1)
    for event in sequence:
        if event == "mean":
            state.collective_called()
        elif event == "ask":
            state.batch_requested(0, it)
        else:
            state.step_started(event)
            trained[event].number += 1
            state.step_ended(event, 0)
    assert kept == expected


@pytest.mark.parametrize(("took", "pause"), [(0.001, 1.0), (0.08, 20.0), (0.3, 30.0)])
def test_a_place_that_took_long_once_is_not_the_last_for_minutes(took: float, pause: float) -> None:
    """Another process takes a lost worker's place where at most 60 s are to be repeated."""
    assert snapshot_schedule.interval_after(took) == pytest.approx(pause)
