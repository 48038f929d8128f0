"""The account, the findings and the advice for recorded scripts."""

import gzip
from pathlib import Path

import msgspec
import pytest

from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.observe.job_statistics import JobStatistics
from paceline.diagnosis.observe.log_reader import checked
from paceline.diagnosis.observe.rank_logs import LogEntry


def analyzed(name):
    data = gzip.decompress(Path(__file__).with_name(f"{name}.json.gz").read_bytes())
    logs = msgspec.json.decode(data, type=list[list[LogEntry]])
    job = JobStatistics(Job.observed(name, len(logs)), stall_seconds=300)
    for rank, records in enumerate(logs):
        for record in records:
            job.add(rank, checked(record), now=0)
    return job.status(is_finished=True)


@pytest.mark.parametrize(
    ("name", "largest", "findings"),
    [
        ("teacher", ("model without gradients", "host", "predict"), []),
        ("validation", ("evaluation", "host", "predict"), [("between_steps", (), "Evaluate")]),
        ("gan", ("forward", "host", "update"), [("data", (2,), "Set")]),
        ("metrics", ("the script's collectives", "peers", "torch.all_reduce"), [("communication", (), "")]),
    ],
)
def test_recording_gets_its_account_and_findings(name, largest, findings):
    status = analyzed(name)
    first, *_ = entries = status.account.entries
    assert status.updates == 40
    assert sum(entry.share for entry in entries) == pytest.approx(1)
    assert (first.phase, first.resource, first.function) == largest
    assert first.line.startswith("scripts.py:")
    assert [(each.cause, each.workers, each.advice.partition(" ")[0]) for each in status.overall_findings] == findings
