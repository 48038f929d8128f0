"""The tracker names who hangs, and says when a stall begins, changes, is over and has timed out."""

import re
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml

from paceline.base.transport.messages import parse
from paceline.diagnosis.probe.loader_samples import LoaderSamples
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.stalls import idle_watch, stacks, tracker
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.diagnosis.stalls.tracker import Event, StallTracker
from paceline_core.errors import ProtocolError
from paceline_core.failures import stalls
from paceline_core.failures.process import Process
from paceline_core.failures.states import ProcessEnd, Traffic

RULES = Path(__file__).parents[4] / "charts/paceline/rules/paceline.yaml"
BUSY = IdleReport(1000, 1000, ((("/app/train.py", 8, "read"), ("/app/train.py", 20, "<module>")),), waiting=False)
WAITS = IdleReport(1000, 1000, ((("/app/train.py", 30, "step"),),), waiting=True)
UNKNOWN = replace(BUSY, waiting=None)


BEGAN, CHANGED, OVER, TIMED_OUT = Event.BEGAN, Event.CHANGED, Event.OVER, Event.TIMED_OUT
TRAINS = Process(None, step=6)  # All others are after step 5.
UNSEEN = Process(None, step=5)
FAILED = Process(None, step=5, end=ProcessEnd(1, "RuntimeError", is_victim=True))
FINISHED = Process(None, step=5, end=ProcessEnd(0))


def update(tracking, now, states, step=1.0):
    """Pass the state of each rank to the tracker: a report if it is idle, or else a process."""
    reports = {rank: each for rank, each in enumerate(states) if isinstance(each, IdleReport)}
    workers = [
        Process(rank, step=5, idle=each.position()) if rank in reports else replace(each, rank=rank)
        for rank, each in enumerate(states)
    ]
    return tracking.update(now, workers, reports, step, all(each.idle or each.end for each in workers))


def idle(seconds, states=(WAITS, BUSY, WAITS), **fields):
    return [replace(each, seconds=seconds, still_seconds=seconds, native=True, **fields) for each in states]


def find(reports, present, awaits_replacement=False, ended=()):
    workers = [Process(rank, idle=reports[rank].position() if rank in reports else None) for rank in range(present)]
    workers += [Process(rank, end=ProcessEnd(0)) for rank in ended]
    tracking = StallTracker()
    tracking.update(0, workers, reports, 1.0, len(reports) == present and not awaits_replacement)
    return tracking.current


LIMITS = {  # The tracker's options, the script's timeout, the workers, the step time, and the limit.
    "the default": ({}, None, (WAITS, BUSY), 1, 300),
    "long steps": ({}, None, (WAITS, BUSY), 90, 900),
    "long steps and NCCL's default timeout": ({}, 600, (WAITS, BUSY), 90, 540),
    "a short timeout of the script": ({}, 120, (WAITS, BUSY), 1, 60),
    "nobody is in a collective that could time out": ({}, 120, (BUSY, BUSY), 1, 300),
    "a short timeout of the tracker": ({"timeout": 100}, 120, (BUSY, BUSY), 1, 50),
    "the user's limit": ({"stall_seconds": 20}, 120, (WAITS, BUSY), 1, 20),
    "the user's limit and long steps": ({"stall_seconds": 20}, 120, (WAITS, BUSY), 9, 90),
    "the user's limit after the timeout": ({"stall_seconds": 300}, 120, (WAITS, BUSY), 1, 300),
}


@pytest.mark.parametrize("case", LIMITS)
def test_stall_begins_at_the_limit(case):
    options, timeout, states, step, limit = LIMITS[case]
    tracking = StallTracker(**options)
    events = [update(tracking, now, idle(now, states, timeout=timeout), step) for now in (limit - 1, limit, limit + 1)]
    assert events == [[], [BEGAN], []]


HISTORIES = {  # The tracker's options, and for each update the time, the workers and the events.
    "a step ends it": ({}, [(300, idle(300), [BEGAN]), (301, [TRAINS] * 3, [OVER]), (302, [TRAINS] * 3, [])]),
    "it ends without a step": (
        {},
        [(300, idle(300), [BEGAN]), (420, [UNSEEN] * 3, []), (421, [UNSEEN] * 3, [OVER])],
    ),
    "steps may follow an aborted collective": (
        {},
        [(300, idle(300, on_device=True), [BEGAN]), (420, [TRAINS] * 3, []), (421, [TRAINS] * 3, [OVER])],
    ),
    "the script finishes": ({}, [(300, idle(300, on_device=True), [BEGAN]), (301, [FINISHED] * 3, [OVER])]),
    "a failure keeps it": ({}, [(300, idle(300), [BEGAN]), (900, [FAILED, TRAINS, TRAINS], [])]),
    "another worker hangs": ({}, [(300, idle(300), [BEGAN]), (301, idle(301, (BUSY, WAITS, WAITS)), [CHANGED])]),
    "a report is lost": ({}, [(300, idle(300), [BEGAN]), (301, [*idle(301, (BUSY, BUSY)), UNSEEN], [])]),
    "it returns before it is over": ({}, [(300, idle(300), [BEGAN]), (301, [UNSEEN] * 3, []), (302, idle(302), [])]),
    "the others continue": (
        {},
        [(300, [TRAINS, BUSY], [BEGAN]), (900, [replace(TRAINS, step=9), BUSY], []), (901, [TRAINS] * 2, [OVER])],
    ),
    "no timeout": ({}, [(9000, idle(9000, timeout=120), [BEGAN])]),
    "a timeout": ({"timeout": 20}, [(19, idle(19, timeout=600), [BEGAN]), (20, idle(20, timeout=600), [TIMED_OUT])]),
    "the script extends the timeout": (
        {"timeout": 20, "may_extend": True},
        [(599, idle(599, timeout=600), [BEGAN]), (600, idle(600, timeout=600), [TIMED_OUT])],
    ),
    "the stall timeout ends it on time": (
        {"stall_timeout": 60},
        [(50, idle(50), [BEGAN]), (55, idle(55), []), (59, idle(59), []), (60, idle(60), [Event.STOOD_STILL])],
    ),
    "workers that were all paused get time to continue": (
        {"stall_timeout": 60},
        [(90, idle(90), [BEGAN]), (94, idle(94), []), (95, idle(95), [Event.STOOD_STILL])],
    ),
}


@pytest.mark.parametrize(("steps", "expected"), [((5, 21), {0: 5, 1: 5}), ((21, 21), {0: 21, 1: 21})])
def test_steps_of_a_device_count_only_if_all_workers_have_made_some(steps, expected):
    tracking = StallTracker()
    reports = dict(enumerate(idle(300, (WAITS, WAITS), on_device=True)))
    for now, reached in ((300, (5, 5)), (310, steps)):
        workers = [Process(rank, step=step, idle=reports[rank].position()) for rank, step in enumerate(reached)]
        tracking.update(now, workers, reports, 1.0, True)
    assert tracking.latest.steps == expected


@pytest.mark.parametrize("case", HISTORIES)
def test_reports_give_events(case):
    options, history = HISTORIES[case]
    tracking = StallTracker(**options)
    assert [update(tracking, now, states) for now, states, _ in history] == [events for _, _, events in history]


def test_status_keeps_its_text_and_the_explanation_outlasts_it():
    tracking = StallTracker()
    update(tracking, 300, idle(300))
    update(tracking, 400, idle(400))
    assert tracking.status.message.startswith("worker-1 has made no progress for 300 s")
    update(tracking, 401, [UNSEEN] * 3)
    assert tracking.status is None
    assert tracking.explanation.message.startswith("worker-1 has made no progress for 400 s")
    update(tracking, 402, [TRAINS] * 3)
    assert tracking.explanation is None


TIMEOUTS = {  # The reports of a torch.distributed script's three workers, and whether the attempt ends.
    "one keeps the others waiting": ([WAITS, BUSY, WAITS], True),
    "a deadlock": ([WAITS, WAITS, WAITS], True),
    "all are busy": ([BUSY, BUSY, UNKNOWN], False),
    "the wait has just begun": ([replace(WAITS, still_seconds=1), BUSY, BUSY], False),
    "one prepares data": ([WAITS, replace(BUSY, still_seconds=1), WAITS], False),
    "another is training": ([WAITS, BUSY], False),
}


@pytest.mark.parametrize("case", TIMEOUTS)
def test_stall_times_out_only_if_a_worker_waits(case: str) -> None:
    reports, ends = TIMEOUTS[case]
    states = [replace(each, native=True) for each in reports] + [TRAINS] * (3 - len(reports))
    assert update(StallTracker(timeout=20), 0, states) == ([BEGAN, TIMED_OUT] if ends else [BEGAN])


def test_stall_limit_matches_the_alert_rule() -> None:
    rules = [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]
    expression = next(r["expr"] for r in rules if r.get("record") == "training:paceline_stall_limit_seconds:median1h")
    match = re.fullmatch(r"clamp_min\(\s*(\d+) \* .*,\s*(\d+)\s*\)\s*", expression, re.DOTALL)
    assert match is not None
    assert (int(match[1]), int(match[2])) == (stalls.STEPS, stalls.MIN_SECONDS)
    assert [stalls.limit(*case) for case in ((1, 600), (40, 600), (100, 600), (1, 10))] == [300, 400, 540, 5]


VERDICTS = {  # The reports, the number of workers, and the hung ones: () if that is unknown, None without a stall.
    "the others wait": ([WAITS, BUSY, WAITS], 3, (1,)),
    "two hang": ([BUSY, BUSY, WAITS], 3, (0, 1)),
    "the others continue": ([BUSY], 3, (0,)),
    "the only worker": ([BUSY], 1, (0,)),
    "not yet": ([WAITS, replace(BUSY, seconds=299)], 2, None),
    "waiting for one that progresses": ([WAITS], 2, None),
    "possibly waiting for one that progresses": ([UNKNOWN], 2, None),
    "all evaluate": ([BUSY, BUSY], 2, ()),
    "all wait": ([WAITS, WAITS], 2, ()),
    "the only one that may not wait": ([WAITS, UNKNOWN], 2, (1,)),
    "either may wait": ([WAITS, UNKNOWN, UNKNOWN], 3, ()),
    "behind in NCCL": ([replace(UNKNOWN, traffic=Traffic({"0": count})) for count in (8, 7, 8)], 3, (1,)),
    "behind in a mesh": (
        [
            replace(UNKNOWN, traffic=Traffic({"0": 1, f"row {rank // 2}": row, f"column {rank % 2}": column}))
            for rank, (row, column) in enumerate([(9, 5), (9, 5), (9, 4), (8, 4)])
        ],
        4,
        (3,),
    ),
}


@pytest.mark.parametrize("case", VERDICTS)
def test_stall_names_only_workers_that_stand_out(case: str) -> None:
    reports, present, hung = VERDICTS[case]
    stall = find(dict(enumerate(reports)), present)
    assert (stall and stall.hung) == hung
    assert stall is None or ("cannot tell" in stall.headline()) == (hung == ())


@pytest.mark.parametrize(
    ("reports", "headline"),
    [
        ([WAITS, WAITS], "worker-2 ended, while workers 0-1 wait (at train.py:30)"),
        ([WAITS, BUSY], "worker-1 has made no progress"),
        ([BUSY, BUSY], "no worker has made progress"),
    ],
)
def test_finished_worker_is_named_only_if_all_others_wait(reports, headline):
    stall = find(dict(enumerate(reports)), 2, ended={2})
    assert stall.headline().startswith(headline)


def test_waiting_for_a_replacement_is_no_stall() -> None:
    assert find({0: WAITS}, 1, awaits_replacement=True) is None


def test_stall_messages_are_bounded_and_printable() -> None:
    def report(worker: int) -> IdleReport:
        frames = [["\x1b[2J\n" * 100, worker, "\u202e" * 200]] * 70
        return replace(BUSY, stacks=[frames], waiting=worker % 2 == 0)

    stall = find({worker: report(worker) for worker in range(200)}, 200)
    assert stall is not None
    message = f"{stall.headline()}: {stall.where()}"
    assert len(message) <= 1024
    assert message.isprintable()
    assert len(stall.log_text().splitlines()) <= tracker.LOGGED_GROUPS * (stacks.MAX_FRAMES + 1) + 2


@pytest.mark.parametrize(
    "data", [None, "text", [[["f", "1", "g"]]], [[["f", 1]]], [[[1, 1, 1]]], [[7]], [[["f", -1, "g"]]]]
)
def test_malformed_stacks_are_refused(data: Any) -> None:
    with pytest.raises((TypeError, ValueError)):
        stacks.read(data)
    with pytest.raises(ProtocolError, match="malformed IdleReport"):
        parse({"seconds": 1, "still_seconds": 1, "stacks": data, "waiting": None}, IdleReport)


def test_wait_inside_paceline_is_shown_as_the_peer_and_the_users_line() -> None:
    files = ("base/transport/channel.py", "training/control/collectives/store_connection.py", "training/data/epochs.py")
    own = [(f"/paceline-runtime/paceline/{file}", 1, "inner") for file in files]
    stack = (("/usr/lib/python3.11/ssl.py", 1, "read"), *own, ("/app/train.py", 30, "step"))
    assert stacks.one_line(([0], (stack,)), 200) == "worker-0 in a wait for the control server < step (train.py:30)"


@pytest.mark.parametrize(("timeout", "is_reported"), [(0.001, False), (4.0, True)])
def test_tiny_timeout_of_the_script_does_not_make_a_pause_a_stall(monkeypatch, timeout, is_reported):
    monkeypatch.setattr(idle_watch, "time", SimpleNamespace(monotonic=iter([0.0, 2.0]).__next__))
    watch = idle_watch.IdleWatch(PhaseClock(), LoaderSamples(), "node", report_seconds=10)
    *_, (_, report) = (watch.poll(threading.get_ident(), False, None, timeout) for _ in range(2))
    assert (report is not None) == is_reported


@pytest.mark.parametrize(("allocations", "still_seconds"), [([7, 7, 7], 20.0), ([7, 8, 9], 0.0)])
def test_rank_that_starts_operators_on_its_device_does_not_stand_still(monkeypatch, allocations, still_seconds):
    monkeypatch.setattr(idle_watch, "time", SimpleNamespace(monotonic=iter([0.0, 10.0, 20.0, 30.0]).__next__))
    monkeypatch.setattr(idle_watch.WorkDetector, "has_worked", lambda *_: False)
    clock = PhaseClock()
    clock.device_allocations = iter(allocations).__next__
    watch = idle_watch.IdleWatch(clock, LoaderSamples(), "node", report_seconds=10)
    *_, (_, report) = (watch.poll(0, False, None, None) for _ in range(4))
    assert report.still_seconds == still_seconds
