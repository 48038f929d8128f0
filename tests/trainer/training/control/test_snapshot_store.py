"""Shard 0 stores worker snapshots from which replacements resume."""

from dataclasses import replace
from typing import Any

import pytest

from paceline.base.transport.frames import SUPERSEDES, FrameKind, Header
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.training.control.snapshot_store import SnapshotStore
from paceline.training.data.loop_inference import LoopTracker
from paceline.training.recovery import snapshot_schedule
from paceline.training.recovery.host import ResumeHost
from paceline.training.recovery.resume import ResumeState
from paceline.training.recovery.script_state import ScriptState


def snapshot_header(step: int, incarnation: int = 0, worker: int = 1, optimizers: int = 1) -> Header:
    return Header(FrameKind.KEPT, b"0" * 16, worker, incarnation, step, bucket=optimizers)


def test_chosen_snapshot_prefers_replaying_a_step() -> None:
    store = SnapshotStore()
    for step in (0, 4, 7):
        store.record(snapshot_header(step), b"%d" % step)
    assert [store.of(1, 1, completed) for completed in (9, 8, 7, 4)] == [b"7", b"7", b"4", b"7"]
    assert store.at(1, 7) == b"7"
    assert store.at(1, 0) is None, "two are kept"


def test_chosen_snapshot_replays_every_optimizer() -> None:
    store = SnapshotStore()
    for step in (4, 6):
        store.record(snapshot_header(step, optimizers=2), b"%d" % step)
    assert [store.of(1, 1, completed) for completed in (6, 7, 8)] == [b"4", b"4", b"6"]


def test_initial_snapshot_is_used_before_first_update() -> None:
    store = SnapshotStore()
    store.record(snapshot_header(0), b"begin")
    assert store.of(1, 1, 0) == b"begin"


def test_snapshot_is_served_only_to_later_incarnations() -> None:
    store = SnapshotStore()
    store.record(snapshot_header(3, incarnation=5), b"3")
    assert store.of(1, 5, 4) == b""
    assert store.of(2, 6, 4) == b""
    store.record(snapshot_header(9, incarnation=4), b"late, of one whose place was taken")
    assert store.of(1, 6, 10) == b"3"


def test_each_replacement_is_detected_once() -> None:
    store = SnapshotStore()
    assert [store.begins(1, incarnation) for incarnation in (2, 2, 5, 5, 5, 7)] == [
        False,
        False,
        True,
        False,
        False,
        True,
    ]


def test_oversized_snapshot_clears_earlier_ones() -> None:
    store = SnapshotStore()
    store.record(snapshot_header(3), b"3")
    store.record(snapshot_header(5), b"")
    assert store.of(1, 1, 6) == b""


def test_superseding_snapshot_is_used_without_replay() -> None:
    store = SnapshotStore()
    store.record(snapshot_header(3), b"3")
    store.record(replace(snapshot_header(5), flags=SUPERSEDES), b"5")
    assert store.of(1, 1, 5) == b"5"
    store.record(snapshot_header(7), b"7")
    assert [store.of(1, 1, completed) for completed in (6, 7, 8)] == [b"5", b"5", b"7"]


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
def test_snapshots_are_taken_at_step_boundaries(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from paceline.training.data.policy import DataPolicy
    from paceline.training.data.position import Iteration
    from paceline.training.data.remainder import Division

    class Sets:
        rank, world_size, division, ended = 0, 1, Division(0, 1), ()
        policy = DataPolicy()

        def loader_states(self, positions: object) -> dict[int, Any]:
            return {}

        def knows_prefetch_depth(self) -> bool:
            return True

        def record_gradient(self, at: float | None) -> None:
            """Ignore the gradient."""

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

    state = ResumeState(ScriptState(LoopTracker(Sets(), PhaseClock())), Host(), lambda *_: None)
    iteration = Iteration(0, steps=1)
    for event in sequence:
        if event == "mean":
            state.collective_called()
        elif event == "ask":
            state.batch_requested(0, iteration)
        else:
            state.step_started(event)
            trained[event].number += 1
            state.step_ended(event, 0)
    assert kept == expected


@pytest.mark.parametrize(("took", "pause"), [(0.001, 1.0), (0.08, 20.0), (0.3, 30.0)])
def test_snapshot_interval_is_capped(took: float, pause: float) -> None:
    """One slow snapshot must not delay the next for minutes, because a replacement replays at most 60 s."""
    assert snapshot_schedule.interval_after(took) == pytest.approx(pause)
