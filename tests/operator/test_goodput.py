"""The ledger's productive and lost time add up to the wall time, however the polls are timed."""

import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin
from paceline_core.diagnosis.ledger import Ledger, Stage, account, settled, with_last_step
from paceline_core.diagnosis.time_spent import PRODUCTIVE, TimeSpent
from tests.support.operator_status import time_spent
from tests.support.seeds import examples

START = 1_764_000_000.0
PENDING, STARTUP, RESTART, TRAINING, SUSPENDED, STOPPED = Stage
Observation = tuple[float, Stage, TimeSpent | None]


def spent(step: int, at: float | None, attempt: int = 0, **seconds: float) -> TimeSpent:
    return time_spent(seconds, step, None if at is None else START + at, attempt)


def stored(ledger: Ledger) -> Ledger:
    return Ledger.from_status(json.loads(json.dumps(ledger.to_status())))


def after(*observations: Observation) -> Ledger:
    """Return the ledger after these observations, with a round trip through the status after each."""
    ledger = Ledger(START)
    for seconds, stage, report in observations:
        ledger = stored(account(ledger, stage, START + seconds, report))
    return ledger


def parts(ledger: Ledger) -> dict[str, float]:
    return {reason: seconds for reason, seconds in {**ledger.lost, PRODUCTIVE: ledger.productive}.items() if seconds}


FIRST: tuple[Observation, ...] = ((4, STARTUP, None), (12, TRAINING, spent(20, 12, productive=2)))
HISTORIES: dict[str, tuple[tuple[Observation, ...], dict[str, float]]] = {
    "nothing is accounted while the stage stays": (((100, PENDING, None),), {}),
    "pods run": (((4, STARTUP, None),), {"pending": 4}),
    "the workers train since before the operator heard of it": (FIRST, {"pending": 4, "startup": 6, "productive": 2}),
    "the first step takes long": (
        ((4, STARTUP, None), (60, TRAINING, spent(1, 60))),
        {"pending": 4, "startup": 56},
    ),
    "the split is what the training tells": (
        (*FIRST, (17, TRAINING, spent(40, 17, productive=4, straggler=2, data=1))),
        {"pending": 4, "startup": 6, "productive": 4, "straggler": 2, "data": 1},
    ),
    "an observation without news": (
        (*FIRST, (13, TRAINING, spent(20, 12, productive=2)), (14, TRAINING, None)),
        {"pending": 4, "startup": 6, "productive": 2},
    ),
    "unanswered polls": (
        (*FIRST, (17, STARTUP, None), (22, TRAINING, spent(90, 22, productive=8, straggler=4))),
        {"pending": 4, "startup": 6, "productive": 8, "straggler": 4},
    ),
    "an operator that was away from the first pods on": (
        ((3600, TRAINING, spent(90, 3600, productive=3000, data=500)),),
        {"pending": 100, "productive": 3000, "data": 500},
    ),
    "a process whose clock runs at half the speed": (
        (*FIRST, (22, TRAINING, spent(90, 22, productive=4, straggler=3))),
        {"pending": 4, "startup": 6, "productive": 6, "straggler": 6},
    ),
    "a process that says nothing of its time": (
        (
            (4, STARTUP, None),
            (9, TRAINING, time_spent(None, 3, START + 9)),
            (14, TRAINING, time_spent(None, 9, START + 14)),
        ),
        {"pending": 4, "startup": 5, "productive": 5},
    ),
    "the end": (
        (*FIRST, (15, TRAINING, spent(40, None, productive=4, shutdown=0.5)), (17, STOPPED, None)),
        {"pending": 4, "startup": 6, "productive": 4, "shutdown": 3},
    ),
    "the end, with termination message alone": (
        ((4, STARTUP, None), (17, STOPPED, spent(40, None, productive=8, shutdown=1))),
        {"pending": 4, "startup": 4, "productive": 8, "shutdown": 1},
    ),
    "the end without termination message": (
        (*FIRST, (15, STOPPED, None)),
        {"pending": 4, "startup": 6, "productive": 2, "shutdown": 3},
    ),
    "finished is finished": (
        (*FIRST, (15, STOPPED, None), (500, STOPPED, spent(99, None, productive=90))),
        {"pending": 4, "startup": 6, "productive": 2, "shutdown": 3},
    ),
    "a failure before anything has trained": (((4, RESTART, None), (9, PENDING, None)), {"pending": 4}),
    "a restart is one until it trains": (
        (
            *FIRST,
            (14, RESTART, None),
            (20, PENDING, None),
            (30, STARTUP, None),
            (45, TRAINING, spent(5, 45, 1, productive=3)),
        ),
        {"pending": 4, "startup": 6, "productive": 2, "restart": 30, "rework": 3},
    ),
    "rework ends at the step of the earlier attempt": (
        (*FIRST, (14, RESTART, None), (45, TRAINING, spent(39, 45, 1, productive=2, straggler=2))),
        {"pending": 4, "startup": 6, "productive": 3, "restart": 29, "rework": 2, "straggler": 1},
    ),
    "what was reported before the failure was noticed counts": (
        (*FIRST, (18, RESTART, spent(40, 16, productive=6)), (18, STOPPED, None)),
        {"pending": 4, "startup": 6, "productive": 6, "restart": 2},
    ),
    "the last report of an attempt arrives after its failure": (
        (*FIRST, (14, RESTART, None), (16, RESTART, spent(41, None, productive=3)), (18, STOPPED, None)),
        {"pending": 4, "startup": 6, "productive": 3, "restart": 5},
    ),
    "a suspension counts as nothing, and its steps are repeated": (
        (
            *FIRST,
            (14, SUSPENDED, None),
            (1000, SUSPENDED, None),
            (2000, PENDING, None),
            (2003, STARTUP, None),
            (2010, TRAINING, spent(10, 2010, 1, productive=3)),
        ),
        {"pending": 7, "startup": 10, "productive": 2, "shutdown": 2, "rework": 3},
    ),
    "a clock that goes back": (
        ((4, STARTUP, None), (3, PENDING, None), (2, STARTUP, None), (8, RESTART, None)),
        {"pending": 4, "startup": 4},
    ),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_time_is_attributed_to_the_right_reasons(name: str) -> None:
    observations, expected = HISTORIES[name]
    assert parts(after(*observations)) == pytest.approx(expected)


def test_unaccounted_time_is_settled_only_before_training() -> None:
    ledger = after((4, STARTUP, None))
    assert parts(settled(ledger, START + 9)) == {"pending": 4, "startup": 5}
    assert parts(settled(ledger, START + 2)) == {"pending": 4}
    training = after(*FIRST)
    assert settled(training, START + 90) == training, "only the training knows"


def test_status_shows_the_goodput_ratio() -> None:
    shown = after(*FIRST, (22, TRAINING, spent(90, 22, productive=12))).to_status()
    assert (shown["ratio"], shown["summary"], shown["productiveSeconds"]) == (0.5455, "55%", 12)
    assert shown["lostSeconds"] == {"pending": 4, "startup": 6}
    assert shown["accountedTime"] == "2025-11-24T16:00:22.000Z"
    assert "ratio" not in Ledger(START).to_status()


def own(name, first, step, at, attempt=1, origin=StepOrigin.RESUMED, **fields):
    """Return the report of a script that makes a step a second, and has continued from the step `first`."""
    fields = {"resumed_from": None if origin is StepOrigin.UNKNOWN else first} | fields
    seconds = step - first - 1
    progress = AttemptProgress(id=name, origin=origin, first_step=first, step=step, seconds=seconds, **fields)
    return TimeSpent.of_progress(progress, None, None if at is None else START + at, attempt)


# Steps 1 to 100 end at the seconds 10 to 109. The last poll has seen step 90.
POLLED = ((4, STARTUP, None), (99, TRAINING, own("a", 0, 90, 99, 0, StepOrigin.NEW)))
FAILED = (*POLLED, (112, RESTART, own("a", 0, 100, None, 0, StepOrigin.NEW)))
# The observations, and then the step, the repeated steps, whether there may be more, and the seconds of the restart, of
# rework and of productive training.
RESTARTS = {
    "resumes": ((*FAILED, (189, TRAINING, own("b", 80, 130, 189))), (130, 20, False, 31, 19, 129)),
    "is still repeating": ((*FAILED, (149, TRAINING, own("b", 80, 90, 149))), (90, 20, False, 31, 9, 99)),
    "resumes at its last step": ((*FAILED, (149, TRAINING, own("b", 100, 110, 149))), (110, 0, False, 31, 0, 108)),
    "starts over": (
        (*FAILED, (269, TRAINING, own("b", 0, 130, 269, origin=StepOrigin.STARTED_OVER))),
        (130, 100, False, 31, 99, 129),
    ),
    "resumes at an unknown step": (
        (*FAILED, (189, TRAINING, own("b", 0, 50, 189, origin=StepOrigin.UNKNOWN))),
        (50, 0, True, 31, 0, 148),
    ),
    "loses its coordinator with its last report": (
        (*POLLED, (112, RESTART, None), (189, TRAINING, own("b", 80, 130, 189))),
        (130, 10, True, 41, 9, 129),
    ),
    "loads only the weights, and counts from 0": (
        (*FAILED, (189, TRAINING, own("b", 0, 50, 189, resumed_from=80))),
        (50, 20, False, 31, 19, 129),
    ),
    "is restarted by its own command": (
        (*POLLED, (189, TRAINING, own("b", 80, 130, 189, attempt=0, previous_step=90))),
        (130, 10, False, 41, 9, 129),
    ),
    "fails again while it repeats steps": (
        (
            *FAILED,
            (149, TRAINING, own("b", 80, 90, 149)),
            (152, RESTART, own("b", 80, 90, None)),
            (209, TRAINING, own("c", 80, 130, 209, attempt=2)),
        ),
        (130, 30, False, 42, 28, 129),
    ),
    "is suspended": (
        (
            *POLLED,
            (109, SUSPENDED, None),
            (112, SUSPENDED, own("a", 0, 100, None, 0, StepOrigin.NEW)),
            (1109, PENDING, None),
            (1189, TRAINING, own("b", 80, 130, 1189)),
        ),
        (130, 20, False, 0, 19, 129),
    ),
}


@pytest.mark.parametrize(("observations", "expected"), RESTARTS.values(), ids=RESTARTS)
def test_repeated_steps_are_counted_from_the_scripts_own(observations, expected) -> None:
    ledger = after(*observations)
    totals = ledger.goodput(2)
    seconds = (ledger.lost.get("restart", 0), ledger.lost.get("rework", 0), ledger.productive)
    assert (ledger.step, totals.repeated_steps, totals.may_repeat_more, *seconds) == pytest.approx(expected)


def test_suspension_is_counted_but_is_not_lost_time() -> None:
    ledger = after(*RESTARTS["is suspended"][0])
    assert (ledger.suspensions, ledger.suspended_seconds, ledger.total) == (1, 1000, 189)
    assert (ledger.latest.suspended_seconds, ledger.latest.lost_seconds) == (1000, 31 + 19)


def test_surviving_worker_gives_the_last_update_of_a_lost_control_server() -> None:
    ledger = after((4, STARTUP, None), (100, TRAINING, spent(91, 100, productive=90)), (150, RESTART, None))
    ledger = with_last_step(ledger, 0, 99, START + 150)
    resumed = AttemptProgress(origin=StepOrigin.RESUMED, first_step=90, resumed_from=90, step=120, seconds=29)
    ledger = account(ledger, TRAINING, START + 200, TimeSpent.of_progress(resumed, None, START + 200, 1))
    assert (ledger.repeated_steps, ledger.latest.may_repeat_more, ledger.lost["restart"]) == (9, False, 63)


def test_ledger_of_an_earlier_release_is_continued() -> None:
    """Its `repeatedSteps` is the greatest step of the earlier attempts, and it lists no starts."""
    earlier = {
        "accountedTime": "2025-11-24T16:01:00.000Z",
        "stage": "training",
        "productiveSeconds": 30.0,
        "lostSeconds": {"restart": 20.0, "rework": 10.0},
        "told": {PRODUCTIVE: 10.0},
        "step": 11,
        "repeatedSteps": 31,
    }
    ledger = account(Ledger.from_status(earlier), TRAINING, START + 100, spent(51, 100, 1, productive=50))
    assert (parts(ledger), ledger.step) == ({"restart": 20, "rework": 30, PRODUCTIVE: 50}, 51)


class Process:
    """Server 0 of one attempt, which measures time on a clock that may run fast or slow."""

    def __init__(self, speed: float) -> None:
        self.speed, self.spent, self.step = speed, dict[str, float](), 0

    def live(self, seconds: float, reason: str) -> None:
        self.spent[reason] = self.spent.get(reason, 0.0) + seconds * self.speed
        self.step += int(seconds)


SECONDS = st.floats(0, 1000, allow_nan=False).map(lambda x: round(x, 4))
MOVES = st.sampled_from(["wait", "run", "train", "train", "train", "poll", "poll", "fail", "suspend", "resume"])


@settings(max_examples=examples(150), deadline=None)
@given(st.data())
def test_ledger_adds_up_to_the_wall_time(data: st.DataObject) -> None:
    """Try random stages, operator restarts, and reports that are late, missing or from a wrong clock."""
    now, attempt = START, 0
    ledger, stage, process, stopped, paused_since = Ledger(START), PENDING, Process(1.0), 0.0, 0.0
    for _ in range(data.draw(st.integers(1, 40))):
        move, length = data.draw(MOVES), data.draw(SECONDS)
        report: TimeSpent | None = None
        now += length
        if stage is SUSPENDED:
            if move != "resume":
                continue
            stopped += now - paused_since
            stage, process, attempt = PENDING, Process(1.0), attempt + 1
        elif move == "train":
            process.live(length, data.draw(st.sampled_from([PRODUCTIVE, "straggler", "data", "rework"])))
        elif move == "poll":
            at = now - data.draw(st.floats(0, 10))
            report = time_spent(dict(process.spent) if data.draw(st.booleans()) else None, process.step, at, attempt)
            stage = TRAINING if report.begun and stage is not RESTART else stage
        elif move == "run" and stage is PENDING:
            stage = STARTUP
        elif move == "fail":
            stage = PENDING if stage is RESTART else RESTART
            process = Process(data.draw(st.sampled_from([0.5, 1.0, 1.0, 2.0])))
            attempt += 1
        elif move == "suspend":
            stage, paused_since = SUSPENDED, now
        before = ledger
        ledger = account(ledger, stage, now, report)
        if data.draw(st.booleans()):  # the operator restarts, or forgets what it did not write
            ledger = stored(ledger)
        assert all(parts(ledger).get(r, 0.0) >= s - 1e-9 for r, s in parts(before).items()), "time is never taken back"
        assert ledger.until <= now + 1e-3
    last = time_spent(dict(process.spent), process.step, None, attempt) if data.draw(st.booleans()) else None
    if stage is SUSPENDED:
        stopped += now - paused_since
        ledger = account(ledger, SUSPENDED, paused_since, last)  # It arrives when the pods have ended.
        last = None
    ledger = account(ledger, STOPPED, now, last)
    assert ledger.total == pytest.approx(now - START - stopped, abs=0.01)


@settings(max_examples=examples(150), deadline=None)
@given(st.lists(st.tuples(SECONDS, st.sampled_from([PRODUCTIVE, "straggler", "data"]), st.booleans()), min_size=1))
def test_ledger_matches_the_times_the_training_reports(stretches: list[tuple[float, str, bool]]) -> None:
    """This holds whichever polls are missed."""
    process, ledger, now = Process(1.0), account(Ledger(START), STARTUP, START + 3), START + 10
    for length, reason, answered in stretches:
        process.live(length, reason)
        now += length
        report = time_spent(dict(process.spent), process.step, now) if answered else None
        ledger = account(ledger, TRAINING if report and report.begun else STARTUP, now, report)
    ledger = account(ledger, STOPPED, now, time_spent(dict(process.spent), process.step, None))
    expected: dict[str, Any] = {**process.spent, "pending": 3.0, "startup": 7.0}
    actual = parts(ledger)
    for reason in {*expected, *actual}:
        assert actual.get(reason, 0.0) == pytest.approx(expected.get(reason, 0.0), abs=0.002 * len(stretches)), reason


def test_account_does_not_mutate_the_ledger() -> None:
    ledger = after(*FIRST)
    copy = replace(ledger, lost=dict(ledger.lost), reported=dict(ledger.reported))
    account(ledger, RESTART, START + 90, spent(99, 90, productive=70))
    assert ledger == copy
