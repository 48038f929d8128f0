"""`paceline run`, `paceline observe` and the launcher Command report the same stall at the same time."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from paceline.base.transport.frames import FrameKind, Header
from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.observe.job_statistics import JobStatistics
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.diagnosis.telemetry import metrics
from paceline.launch.command import measured_job
from paceline.launch.ranks.pod_logs import Group, RankRecord
from paceline.training.control import stall_monitor as monitor
from paceline.training.control.membership import Membership
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import Level, TrainingSpec
from tests.support.inprocess import launch
from tests.support.observed_jobs import record
from tests.support.runs import command_manifest

RANKS = range(2)
BUSY = IdleReport(0, 0, ((("/app/train.py", 8, "read"),),), waiting=False, native=True, timeout=120)
WAITS = IdleReport(0, 0, ((("/app/train.py", 30, "step"),),), waiting=True, native=True, timeout=120)


def of_run():
    """Return a function that passes each rank's record to the caller, and returns the stall's entry in /status."""
    measured = JobStatistics(Job.observed("test", len(RANKS)), None).measured
    settings = launch(Role.SERVER, workers=len(RANKS), gradients={"timeoutSeconds": 600})
    stalls = monitor.StallMonitor(settings, Membership(len(RANKS), 60), measured)
    hello = Header(FrameKind.HELLO, bytes(16))

    def poll(now, records):
        for rank, each in enumerate(records):
            measured.report(rank, each.steps, {})
        stalls._reports = {rank: (hello, each.idle) for rank, each in enumerate(records) if each.idle}
        stalls.poll()
        return stalls.tracker.status

    return poll


def of_observe():
    job = JobStatistics(Job.observed("test", len(RANKS)), None)

    def poll(now, records):
        job.expect(set(RANKS), now)
        for rank, each in enumerate(records):
            job.add(rank, each, now)
        job.find_stall(now, dict.fromkeys(RANKS, "a"), {})
        return job.status(is_finished=False).stall

    return poll


def of_command():
    spec = TrainingSpec.model_validate(command_manifest(["torchrun"])["spec"])
    settings = ProcessSettings(Role.COORDINATOR, 0, "test", "0" * 32, spec, ("127.0.0.1:1",))
    job = measured_job.MeasuredJob(settings, metrics.of_server("test", 0, Level.DETAILED))

    def poll(now, records):
        for rank, each in enumerate(records):
            job.add(rank, RankRecord(Group(1, len(RANKS)), rank, each))
        job.poll()
        return job.status(is_finished=False).stall

    return poll


@pytest.mark.parametrize("caller", [of_run, of_observe, of_command])
@pytest.mark.parametrize(
    ("other", "limit", "waiters"),
    [(WAITS, 60, ", while worker-0 waits (at train.py:30, after step 5)"), (None, 300, "")],
    ids=["the other waits", "the other continues"],
)
def test_every_caller_reports_the_same_stall(monkeypatch, capsys, caplog, caller, other, limit, waiters):
    clock = SimpleNamespace(now=0.0, time=time.time)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(monitor, "time", clock)
    monkeypatch.setattr(measured_job, "time", clock)
    poll = caller()

    def after(seconds, reports, step):
        clock.now = seconds
        records = [
            LogEntry(idle=replace(each, seconds=seconds, still_seconds=seconds))
            if each
            else LogEntry(record(rank, [step]).steps)
            for rank, each in enumerate(reports)
        ]
        return poll(seconds, records)

    for step in range(1, 6):
        after(step, [None, None], step)
    assert after(limit - 1, [other, BUSY], 6) is None
    stall = after(limit, [other, BUSY], 7)
    headline = f"worker-1 has made no progress for {limit} s (at train.py:8, after step 5){waiters}"
    hints = [] if caller is of_observe else ["To restart a job that hangs, set runPolicy.stallTimeoutSeconds"]
    assert (stall.message, stall.hung) == (". ".join([f"{headline}: worker-1 in read (train.py:8)", *hints]), "1")
    assert after(limit + 1, [other, BUSY], 8) == stall
    assert after(limit + 2, [None, None], 9) is None
    logged = capsys.readouterr().err.replace("paceline: ", "").splitlines() + caplog.messages
    lines = [line for text in logged for line in text.splitlines() if "progress" in line or "stall" in line]
    assert lines == [headline, *hints, "the stall is over"]
