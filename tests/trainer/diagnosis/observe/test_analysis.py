"""The analysis of an observed job, on the logs of simulated ranks."""

import json
import os
import subprocess
import sys
import time
import urllib.request

import pytest
from prometheus_client import generate_latest

from paceline.cli import main
from paceline.diagnosis.observe import publisher, rank_logs
from paceline.diagnosis.observe.analysis import JobAnalysis
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.observe.settings import Settings
from tests.support.observed_jobs import record, write_ranks

FIRST, SECOND = "a" * 8, "b" * 8


def analysis(folder, observer=FIRST):
    return JobAnalysis(Settings(str(folder), observer, "job", 300, metrics_port=1))


def named(result):
    return [(list(each["workers"]), each["location"]["line"], round(each["cost"], 2)) for each in result["findings"]]


def top(folder, capsys):
    capsys.readouterr()
    assert main(["top", str(folder), "-o", "json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_first_machine_analyzes_all_ranks_and_each_exports_its_own(tmp_path, capsys):
    write_ranks(tmp_path, FIRST, [0, 1], 4, slow=3)
    write_ranks(tmp_path, SECOND, [2, 3], 4, slow=3)
    first, second = analysis(tmp_path), analysis(tmp_path, SECOND)
    assert named(first.finish(0).to_json()) == [([3], 7, 0.4)]
    assert second.finish(0) is None
    pages = [generate_latest(each.metrics).decode() for each in (first, second)]
    latency = 'paceline_worker_gradient_latency_seconds_count{training="job",worker="3"} 30.0'
    straggler = 'paceline_server_straggler_cost_ratio{cause="between_steps",server="0",training="job",worker="3"}'
    assert [(straggler in page, latency in page) for page in pages] == [(True, False), (False, True)]
    assert top(tmp_path, capsys)["phase"] == "Succeeded"
    for runs in ([str(tmp_path)], [str(tmp_path)] * 2):
        assert main(["report", *runs, "-o", str(tmp_path / f"{len(runs)}.html")]) == 0
    assert "train.py:7" in (tmp_path / "1.html").read_text()


def test_machine_without_a_shared_folder_reports_on_its_own_ranks(tmp_path, capsys):
    write_ranks(tmp_path, FIRST, [70, 71], 1000, slow=71)
    assert named(analysis(tmp_path).finish(0).to_json()) == [([71], 7, 0.4)]
    assert "no measurements of workers 0-69,72-999, so this covers 2 of 1000 ranks" in top(tmp_path, capsys)["message"]
    assert [view["worker"] for view in json.loads(next(tmp_path.rglob("code.json")).read_text())["views"]] == [71, None]


def test_reused_folder_shows_only_the_new_job_and_keeps_the_old(tmp_path, capsys):
    write_ranks(tmp_path, SECOND, [0, 1], 2, slow=1)
    analysis(tmp_path, SECOND).finish(1)
    publisher.reset(tmp_path)
    assert top(tmp_path, capsys)["phase"] == "Starting"
    assert not (tmp_path / "result.json").exists()
    write_ranks(tmp_path, FIRST, [0, 1], 2, previous=1)
    result = analysis(tmp_path).finish(0).to_json()
    assert (result["observed_attempt"], result["version"], result["findings"]) == (2, 30, ())
    assert top(tmp_path / f"attempts/1/analysis-{SECOND}", capsys)["phase"] == "Failed"


def test_evaluation_after_the_training_leaves_its_findings(tmp_path, capsys):
    write_ranks(tmp_path, FIRST, [0, 1], 2, slow=1)
    rank_logs.LogWriter(tmp_path, 1, rank_logs.LogName(0, 1, FIRST)).append([LogEntry(is_last=True)])
    assert named(analysis(tmp_path).finish(0).to_json()) == [([1], 7, 0.4)]
    assert top(tmp_path, capsys)["phase"] == "Succeeded"


def test_processes_without_a_group_share_an_attempt_while_one_runs(tmp_path, monkeypatch):
    following = analysis(tmp_path)
    for rank in range(3):
        writer = rank_logs.LogWriter(tmp_path, *rank_logs.join_others(tmp_path, FIRST))
        writer.append([record(rank, range(1, 31 + rank)), LogEntry(is_last=True)])
        following.poll(time.monotonic())
    result = following.finish(0).to_json()
    assert (result["observed_attempt"], result["applied_updates"], len(result["warnings"])) == (1, 93, 1)
    assert main(["report", str(tmp_path), "-o", str(tmp_path / "report.html")]) == 0
    monkeypatch.setattr(rank_logs, "_is_running", lambda _: False)
    assert rank_logs.join_others(tmp_path, FIRST) == (1, (0, 1, FIRST))


def test_result_of_another_program_is_kept(tmp_path, capsys):
    (tmp_path / "result.json").write_text('{"accuracy": 1}')
    publisher.reset(tmp_path)
    write_ranks(tmp_path, FIRST, [0], 1)
    analysis(tmp_path).finish(0)
    assert (tmp_path / "result.json").read_text() == '{"accuracy": 1}'
    assert "is another program's file" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda log: os.truncate(log, 10), "has been truncated; that rank is left out"),
        (lambda log: log.write_bytes(log.read_bytes() + b'{"steps":['), "ends within a record"),
        (lambda log: log.write_bytes(log.read_bytes() + b"\xff,b\n"), "is damaged, or is not a log"),
        (lambda log: log.with_name("notes.txt").touch(), "notes.txt is ignored"),
        (lambda log: log.with_name(f"rank-1-of-2.{SECOND}.0.jsonl").touch(), "is not a log of this job"),
    ],
)
def test_truncated_or_foreign_file_is_named(tmp_path, damage, message):
    write_ranks(tmp_path, FIRST, [0, 1], 2, slow=1, ends=False)
    following = analysis(tmp_path)
    following.poll(time.monotonic())
    damage(tmp_path / f"attempts/1/rank-1-of-2.{FIRST}.0.jsonl")
    result = following.finish(1).to_json()
    assert message in " ".join(result["warnings"])
    assert named(result) == [([1], 7, 0.4)]


@pytest.mark.parametrize("text", ['{"form', '{"format": 2}', '{"format": 1, "latest": "../.."}'])
def test_unreadable_marker_is_named(tmp_path, capsys, text):
    (tmp_path / "observed.json").write_text(text)
    assert main(["report", str(tmp_path)]) == 2
    assert "observed.json: cannot be read" in capsys.readouterr().err


@pytest.mark.parametrize("keeps_up", [True, False])
def test_log_keeps_two_segments(tmp_path, monkeypatch, keeps_up):
    monkeypatch.setattr(rank_logs, "SEGMENT_BYTES", 2000)
    (writer,) = write_ranks(tmp_path, FIRST, [0], 1, ends=False)
    following = analysis(tmp_path)
    for step in range(31, 101):
        writer.append([record(0, [step])])
        if keeps_up:
            following.poll(time.monotonic())
    writer.append([LogEntry(is_last=True)])
    result = following.finish(0).to_json()
    assert len(list(tmp_path.glob("attempts/1/*.jsonl"))) == 2
    assert result["version"] == 100
    assert (result["workers"][0]["applied"] == 100) == (not result["warnings"]) == keeps_up


def test_silent_rank_is_named_and_left_out(tmp_path, capsys):
    writer, _ = write_ranks(tmp_path, FIRST, [0, 1], 2, ends=False)
    following = analysis(tmp_path)
    for step in range(31, 36):
        writer.append([record(0, [step])])
        following.poll(100 * step)
    snapshot = top(tmp_path, capsys)
    assert (snapshot["message"], snapshot["status"]["version"]) == ("the measurements of worker-1 have stopped", 35)
    os.utime(next(tmp_path.rglob("status.json")), (0, 0))
    assert "the job or its analysis was stopped" in top(tmp_path, capsys)["message"]
    following.finish(1)


@pytest.mark.slow
@pytest.mark.real_start
def test_live_page_is_served_from_the_folder_without_torch(tmp_path):
    write_ranks(tmp_path, FIRST, [0, 1], 2, slow=1)
    following = analysis(tmp_path)
    following.poll(time.monotonic())
    code = "import sys; sys.modules.update(torch=None, cryptography=None, xxhash=None)\n"
    code += "import paceline.diagnosis.observe.analysis, paceline.cli; paceline.cli.main()"
    command = [sys.executable, "-c", code, "top", "--web", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            with urllib.request.urlopen(process.stdout.readline().split()[1]) as page:
                assert "worker-1 makes the others wait" in page.read().decode()
        finally:
            following.finish(0)
        assert "has ended" in process.stdout.read()
