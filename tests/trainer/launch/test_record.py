"""The record that pods write, as `paceline logs`, `describe` and `report` read it."""

import gzip
import json
import os
import signal
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from paceline.base.storage.folder_store import FolderStore
from paceline.client import TrainingInfo
from paceline.client.records import RecordAddress
from paceline.client.storage import Location
from paceline.diagnosis.analysis import step_log
from paceline.diagnosis.probe import failure
from paceline.diagnosis.reports.sources import saved_reports
from paceline.launch.local.ports import unused_port
from paceline.launch.pod.attempt_record import AttemptRecord
from paceline.launch.record import layout, log_buffer, stored_logs
from paceline.launch.record.layout import State, Writer
from paceline.launch.record.stored_logs import LogQuery
from paceline.launch.record.stored_record import StoredRecord
from paceline.launch.record.uploads import Uploads
from paceline_core.failures.ends import End
from paceline_core.lifecycle import in_place
from paceline_core.lifecycle.in_place import Report
from paceline_core.story.description import Description
from paceline_core.story.events import FAILED, RESTARTED, Attempt, Events, Incident
from paceline_core.story.timeline import Span, Timeline
from tests.support import s3
from tests.support.records import UID, launch_of, recorder_of, run_pod, settings_of, start_pod
from tests.support.runs import eventually, manifest
from tests.support.trainer.messages import reported_step

ROWS = "echo worker,step >$PACELINE_REPORT/steps.csv"
WAIT = "until [ -e go ]; do sleep 0.02; done"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def folder_of(report_output):
    return Path(report_output.partition(":")[0]).parent


def stored(to, attempt=0, limit=1 << 30):
    """Return the uploads of worker-0, whose record is then the newest."""
    location = settings_of(to).location
    FolderStore(str(Path(location).parent)).write(layout.LATEST, UID.encode())
    return Uploads(location, Writer(attempt, attempt, "worker-0"), limit)


def store_lines(uploads, numbers, now):
    uploads.log.add("worker-0", [b"%d" % number for number in numbers], now)
    uploads.store_piece(State(), now)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["volume", "s3"])
def test_million_lines_across_two_restarts_are_stored_once_and_in_order(tmp_path, paceline, request, monkeypatch, kind):
    to = tmp_path
    if kind == "s3":
        server = request.getfixturevalue("s3_server")
        to = f"s3://{server.bucket()}/team"
        for name, value in server.environment().items():
            monkeypatch.setenv(name, value)
    for attempt, (first, last, code) in enumerate([(1, 400_000, 3), (400_001, 700_000, 3), (700_001, 1_000_000, 0)]):
        script = f"seq {first} {last - 1000}; sleep 0.3; seq {last - 999} {last}; exit {code}"
        variables = {"PACELINE_PROCESSES": "2" if attempt == 2 else "1"}
        assert run_pod(to, launch_of("worker-0", attempt), script, variables=variables)[0] == code
    lines = paceline("logs", f"{to}/test").splitlines()
    assert lines[400_000] == "paceline: attempt 1 begins"
    assert lines[700_001] == "paceline: attempt 2 begins"
    assert [*map(int, lines[:400_000] + lines[400_001:700_001])] == [*range(1, 700_001)]
    assert paceline("logs", f"{to}/test", "--previous", "--tail", 2) == "699999\n700000\n"
    location = f"{to}/test/record/{UID}"
    last = b"".join(stored_logs.read(StoredRecord(location), LogQuery("worker-0", attempt=2))).split()
    for rank in (b"worker-0", b"worker-1"):
        own = [int(number) for process, number in zip(last[1::3], last[2::3], strict=True) if process == rank]
        assert own == [*range(700_001, 1_000_001)]
    story = json.loads(paceline("describe", f"{to}/test", "-o", "json"))
    assert [(each["attempt"], each["node"], each["message"]) for each in story["incidents"]] == [
        (attempt, f"node-{attempt}", "worker-0: exited with code 3") for attempt in (0, 1)
    ]


def test_power_loss_keeps_the_uploaded_lines_and_follow_continues_after_it(tmp_path, paceline):
    with start_pod(tmp_path, launch_of("worker-0"), f"seq 1000; {WAIT}") as lost:
        eventually(lambda: list(tmp_path.glob("test/record/*/0/worker-0/*/*-1000-*.gz")))
        eventually((tmp_path / "test/record/latest").exists)
        os.killpg(lost.pid, signal.SIGKILL)
    follow = [sys.executable, "-m", "paceline.cli", "logs", tmp_path / "test", "--tail", "2", "-f"]
    with subprocess.Popen(follow, stdout=subprocess.PIPE, text=True) as following:
        assert [following.stdout.readline() for _ in range(2)] == ["999\n", "1000\n"]
        assert run_pod(tmp_path, launch_of("worker-0", 1), "echo 1001; sleep 0.3; echo 1002")[0] == 0
        assert following.communicate(timeout=60)[0].splitlines() == [
            "paceline: worker-0 has not stored its end, so its last lines may be missing",
            "paceline: attempt 1 begins",
            "1001",
            "1002",
        ]


def test_failure_without_an_operator_is_told_from_the_pods_own_end(tmp_path, paceline):
    run_pod(tmp_path, launch_of("coordinator-0"), ROWS)
    assert run_pod(tmp_path, launch_of("worker-0"), "echo 'out of <luck>' >&2; exit 3") == (3, "out of <luck>\n")
    run = folder_of(paceline("report", tmp_path / "test"))
    page = (run / "report.html").read_text()
    assert "worker-0 exited with code 3" in page
    assert ("out of &lt;luck&gt;" in page, "<luck>" in page) == (True, False)
    assert (run / "logs/worker-0.log").read_text() == "out of <luck>\n"
    assert (run / "steps.csv").read_text() == "worker,step\n"
    assert "The training failed. Lost time" in paceline("describe", tmp_path / "test")

    run_pod(tmp_path, launch_of("coordinator-0", 1), "true")
    second = json.loads((folder_of(paceline("report", tmp_path / "test")) / "result.json").read_text())
    assert second["result"] == "Ended", "nothing is known about its worker"
    (restart,) = second["restarts"]
    assert (restart["replica"], restart["message"]) == ("worker-0", "worker-0: exited with code 3")
    assert second["duration_seconds"] > restart["seconds"] > 0


def test_operators_events_reach_the_record_over_a_link_without_orders(tmp_path, paceline):
    address = ("127.0.0.1", unused_port())
    variables = {in_place.POD_ID: "pod", in_place.ADDRESS: f"127.0.0.1:{address[1]}"}
    now = time.time()
    lost = Incident(now - 50, 0, "worker-7", RESTARTED, "<b>lost</b> \x1b[2J", "NodeLost", "node-a", counted=False)
    last = Incident(now + 60, 1, "worker-0", FAILED, "it hangs", "WorkerHung")
    events = Events((Attempt(0, now - 100), Attempt(1, now)), (lost, last), "Failed", "too many restarts", now + 60)
    with start_pod(tmp_path, launch_of("worker-0", 1), f"echo waiting; {WAIT}; exit 1", variables) as pod:
        eventually(lambda: s3.answers(address[1]))
        with socket.create_connection(address, 30) as link, link.makefile() as reports:
            link.sendall(b"pod\n")
            eventually(lambda: Report.parse(reports.readline()).record is not None)
            link.sendall(in_place.EVENTS + msgspec.json.encode(events) + b"\n")
            eventually(lambda: any(b"it hangs" in gzip.decompress(p.read_bytes()) for p in tmp_path.rglob("*.gz")))
            Path("go").touch()
            assert pod.wait(60) == 1, "a pod without orders does not wait for a restart"
    story = json.loads(paceline("describe", tmp_path / "test", "-o", "json"))
    assert (story["result"], story["message"]) == ("Failed", "too many restarts")
    assert [(each["reason"], each["node"], each["action"]) for each in story["incidents"]] == [
        ("NodeLost", "node-a", "restart"),
        ("WorkerHung", "node-1", "fail"),
    ]
    assert story["incidents"][1]["log"].endswith("Z worker-0 waiting")
    assert "\x1b" not in paceline("describe", tmp_path / "test")
    assert "<b>lost" not in (folder_of(paceline("report", tmp_path / "test")) / "report.html").read_text()


def test_sampled_stacks_and_a_replaced_pods_log_are_kept(tmp_path, paceline):
    code = json.dumps({"views": [{"step_seconds": 1, "lines": [], "stacks": [{"frames": ["augment"], "seconds": 1}]}]})
    run_pod(tmp_path, launch_of("coordinator-0"), f"echo '{code}' > $PACELINE_REPORT/code.json")
    for script in ("echo first; exit 3", "echo second"):
        run_pod(tmp_path, launch_of("worker-0"), script)
    run = folder_of(paceline("report", tmp_path / "test"))
    assert "augment: 1.0 s" in (run / "report.html").read_text()
    assert [(run / f"logs/worker-0.{kind}").read_text() for kind in ("failed.log", "log")] == ["first\n", "second\n"]
    assert json.loads((run / "result.json").read_text())["result"] == "Succeeded"
    assert paceline("logs", tmp_path / "test") == "first\npaceline: a replacement of worker-0 begins\nsecond\n"


def test_failure_ends_the_story_only_if_the_training_is_not_known_to_continue(tmp_path, paceline):
    run_pod(tmp_path, launch_of("worker-0"), "echo why; exit 3")
    (last,) = json.loads(paceline("describe", tmp_path / "test", "-o", "json"))["incidents"]
    assert (last["action"], last["node"], last["log"].endswith(" why")) == ("fail", "node-0", True)

    status = {"phase": "Restarting", "attempt": 1, "record": {"location": settings_of(tmp_path).location}}
    resource = manifest(["python", "train.py"], "AllReduce") | {"status": status}
    record = RecordAddress(Location.of_url(status["record"]["location"]), training=TrainingInfo(resource))
    result = record.download(None, tmp_path / "runs").result()
    assert (result.result, result.error, result.duration_seconds) == ("Restarting", None, None)


def test_pod_that_loses_its_peer_in_a_suspension_is_no_incident(tmp_path, paceline):
    victim = End("worker-1", message="PeerLost: closed", time=time.time(), lost_peer=True, is_victim=True)
    for pod, attempt, end in (("worker-0", 0, (143, True, None)), ("worker-1", 0, (1, False, victim))):
        recorder = recorder_of(tmp_path, launch_of(pod, attempt, workers=2))
        recorder.end(*end)
        recorder.close()
    story = json.loads(paceline("describe", tmp_path / "test", "-o", "json"))
    assert (story["result"], story["incidents"]) == ("Interrupted", [])


def test_replacement_of_the_coordinator_keeps_the_earlier_steps(tmp_path, paceline):
    record = AttemptRecord(settings_of(tmp_path), launch_of("coordinator-0"), Description())
    for began, first in ((100, 1), (200, 50)):
        timeline = Timeline(0, began, began + 10, spans=(Span(began + 1, began + 10, first, first + 9),))
        (record.scratch / "timeline.json").write_bytes(msgspec.json.encode([timeline]))
        record.upload()
    record.end(0, False, None)
    (attempt,) = json.loads(paceline("describe", settings_of(tmp_path).location, "-o", "json"))["attempts"]
    assert (attempt["first_step"], attempt["last_step"]) == (1, 59)


def test_terminated_pod_is_reported_as_interrupted(tmp_path, paceline):
    script = "trap 'exit 0' TERM; echo ready; while :; do sleep 0.05; done"
    with start_pod(tmp_path, launch_of("coordinator-0"), script, output=subprocess.PIPE) as pod:
        assert pod.stdout.readline() == "ready\n"
        pod.send_signal(signal.SIGTERM)
        pod.wait(60)
    assert paceline("describe", tmp_path / "test").startswith("test: Interrupted")


def test_record_without_logs_holds_no_output_and_no_traceback(tmp_path, paceline):
    failure.write_fields({"kind": "KeyError", "message": "x", "traceback": "hunter2", "victim": False}, "failure")
    launch = replace(launch_of("worker-0"), termination_log=str(tmp_path / "message"))
    run_pod(tmp_path / "to", launch, "echo hunter2; cp failure message; exit 1", logs=False)
    files = [path for path in (tmp_path / "to").rglob("*") if path.is_file()]
    texts = [gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes() for path in files]
    assert not any(b"hunter2" in text for text in texts)
    assert "KeyError" in paceline("describe", tmp_path / "to/test")
    assert "`record.logs: false`" in paceline("logs", tmp_path / "to/test", code=2)


@pytest.mark.parametrize("attempt", [None, 0], ids=["no attempt", "no key"])
def test_pod_refuses_an_older_operator(tmp_path, attempt):
    (tmp_path / "order").write_text('{"action": "start", "attempt": 0}')
    launch = replace(launch_of("worker-0"), attempt=attempt, termination_log="/dev/termination-log")
    code, errors = run_pod(
        tmp_path, launch, "true", variables={"PACELINE_ORDERS": str(tmp_path)} if attempt == 0 else {}
    )
    assert (code, "is older than 0.6.0; upgrade its chart" in errors) == (1, True)


def test_unwritable_storage_does_not_fail_the_pod(tmp_path):
    (tmp_path / "file").touch()
    code, errors = run_pod(tmp_path / "file", launch_of("worker-0"), "echo done")
    assert (code, "the training's record lacks this pod's last output" in errors) == (0, True)
    assert "Not a directory" in errors


def test_silent_store_blocks_neither_the_output_nor_the_exit(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        variables = s3.S3Server(tmp_path, f"http://127.0.0.1:{silent.getsockname()[1]}").environment()
        code, errors = run_pod("s3://team/runs", launch_of("worker-0"), "seq 500000; sleep 0.5", variables=variables)
    assert (code, errors.endswith("last output: the storage has not answered\n")) == (0, True)


def test_delay_is_reported_and_the_record_catches_up_across_a_restart(tmp_path, paceline):
    blocked = tmp_path / "to"
    blocked.touch()
    states = []
    recorder = recorder_of(blocked, launch_of("worker-0"), states.append)
    recorder.add_lines("worker-0", [b"first"])
    recorder.end(0, True, None)
    recorder.begin(launch_of("worker-0", 1))
    recorder.add_lines("worker-0", [b"second"])
    eventually(lambda: states[-1].behind_seconds and "Not a directory" in states[-1].problem)
    blocked.unlink()
    eventually(lambda: not states[-1].behind_seconds)
    recorder.end(0, False, None)
    recorder.close()
    assert paceline("logs", blocked / "test") == "first\npaceline: attempt 1 begins\nsecond\n"


def test_upload_with_a_lost_answer_is_repeated_with_the_same_bytes(tmp_path, paceline, monkeypatch):
    uploads = stored(tmp_path)
    write = FolderStore.write

    def write_and_time_out(*arguments):
        write(*arguments)
        raise TimeoutError

    with monkeypatch.context() as patched:
        patched.setattr(FolderStore, "write", write_and_time_out)
        with pytest.raises(TimeoutError):
            store_lines(uploads, [1, 2], now=100)
    (piece,) = tmp_path.rglob("*.gz")
    first = piece.read_bytes()
    store_lines(uploads, [3], now=200)
    uploads.store_piece(State(), now=300)
    assert (piece.read_bytes(), paceline("logs", tmp_path / "test")) == (first, "1\n2\n3\n")


@pytest.mark.parametrize("cause", ["limit", "outage"])
def test_long_log_keeps_its_beginning_and_its_end_and_marks_the_gap(tmp_path, paceline, monkeypatch, cause):
    uploads = stored(tmp_path, limit=100_000 if cause == "limit" else 1 << 30)
    monkeypatch.setattr(log_buffer, "BLOCK_BYTES", 1)
    monkeypatch.setattr(log_buffer, "MEMORY_BYTES", 10_000)
    for first in range(0, 20_000, 100):
        uploads.log.add("worker-0", [b"%d" % number for number in range(first, first + 100)], 100)
        if cause == "limit":
            uploads.store_piece(State(), 100)
    uploads.store_piece(State(), 100)
    lines = paceline("logs", tmp_path / "test").splitlines()
    (gap,) = (index for index, line in enumerate(lines) if not line.isdigit())
    resumed = int(lines[gap + 1])
    assert lines[gap].startswith(f"paceline: {resumed - gap:,} lines are missing here")
    assert [*map(int, lines[:gap] + lines[gap + 1 :])] == [*range(gap), *range(resumed, 20_000)]
    assert 1000 < gap < 2500
    assert 1000 < 20_000 - resumed < 2500


def test_progress_bars_are_stored_only_now_and_then(tmp_path, paceline):
    bars = r'for n in $(seq 3000); do printf "\r$n/3000"; done; for n in $(seq 3000); do printf "\n\r$n\033[A"; done'
    run_pod(tmp_path, launch_of("worker-0"), f"{bars}; echo; echo done")
    lines = paceline("logs", tmp_path / "test").splitlines()
    assert ("3000/3000" in lines, lines[-1], len(lines) < 20) == (True, "done", True)


def test_options_choose_lines_and_read_only_the_pieces_that_hold_them(tmp_path, paceline, monkeypatch):
    monkeypatch.setattr(layout, "GROUP_SIZE", 10)
    now = time.time()
    first, second = stored(tmp_path), stored(tmp_path, attempt=1)
    store_lines(first, [0], now - 9000)
    for minute in range(1, 51):
        store_lines(second, range(10 * minute, 10 * minute + 10), now - 60 * (50 - minute))
    requests = []
    for name in ("read", "names"):
        own = getattr(FolderStore, name)
        monkeypatch.setattr(FolderStore, name, lambda *words, own=own: requests.append(words[1]) or own(*words))
    address = tmp_path / "test"
    assert paceline("logs", address, "--tail", 12).split() == [*map(str, range(498, 510))]
    assert (sum(path.endswith(".gz") for path in requests), len(requests) < 10) == (2, True)
    assert paceline("logs", address, "--since", "90s").split() == [*map(str, range(490, 510))]
    assert paceline("logs", address, "--tail", 0) == ""
    assert paceline("logs", address, "--tail", 1, "--timestamps") == f"{layout.timestamp(now).decode()} 509\n"
    assert paceline("logs", address, "--previous") == paceline("logs", address, "--attempt", 0) == "0\n"
    assert paceline("logs", address / "record" / UID, "--tail", 1) == "509\n"
    max(tmp_path.rglob("*.gz")).write_bytes(b"damaged")
    assert paceline("logs", address, "--tail", 11).splitlines()[-1].endswith(".gz is corrupt")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("./test worker-3", "has no log of worker-3; name one of its pods: worker-0"),
        ("./test --attempt 4", "has no attempt 4; it has 0"),
        ("./test --previous", "has not been restarted"),
        ("./test ../secret", "is not a pod of this training"),
        ("./test --previous -f", "cannot be followed"),
        ("./other", "has no stored logs; give the storage followed by the training's name"),
        ("http://host/test", "use s3://BUCKET/PREFIX"),
    ],
)
def test_wrong_request_for_a_log_gets_its_cause(tmp_path, paceline, words, message):
    store_lines(stored(tmp_path), [1], 100)
    assert message in paceline("logs", *words.split(), code=2)


def test_requests_of_a_report_do_not_grow_with_the_pods(tmp_path, paceline, monkeypatch):
    location = settings_of(tmp_path).location
    recorder = recorder_of(tmp_path, launch_of("coordinator-0", workers=1000))
    recorder.end(0, False, None)
    recorder.close()
    monkeypatch.setattr(os, "fsync", lambda _: None)
    for rank in range(1000):
        uploads = Uploads(location, Writer(0, 1, f"worker-{rank}"), 1 << 30)
        store_lines(uploads, [rank], 100)
        uploads.store_end(layout.SUCCEEDED, b'{"code": 0}')
    requests = []
    for name in ("read", "names"):
        own = getattr(FolderStore, name)
        monkeypatch.setattr(FolderStore, name, lambda *words, own=own: requests.append(words[1]) or own(*words))
    assert paceline("describe", tmp_path / "test").startswith("test: Succeeded")
    assert len(requests) < 300


def test_saved_report_cannot_write_outside_its_run_folder(tmp_path: Path) -> None:
    record = json.dumps({"logs": {"../../../escaped": "x", "worker-0": "y"}})
    files = {"manifest.yaml": json.dumps(manifest(["python"])), "worker-0.json": record, "../escaped": "z"}
    saved_reports.to_run({name: text.encode() for name, text in files.items()})
    assert {path.name for path in tmp_path.rglob("*.*")} == {"manifest.yaml", "result.json", "worker-0.log"}


def test_saved_report_names_the_hanging_worker_and_not_its_aborted_victim() -> None:
    files = {
        "manifest.yaml": manifest(["python"]),
        "status.json": {"workers": [{"worker": 0}], "explanation": {"cause": "hang", "message": "worker-1 hangs"}},
        "worker-0.json": {"code": 134, "failure": {"replica": "worker-0", "message": "exited with code 134"}},
    }
    run = saved_reports.to_run({name: json.dumps(value).encode() for name, value in files.items()})
    assert run.snapshot().message == "worker-1 hangs"


def test_bounded_step_log_keeps_the_newest_whole_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_log, "RECENT_BYTES", 1000)
    log = step_log.StepLog(str(tmp_path), is_bounded=True)
    for step in range(1, 501):
        log.write(0, [reported_step(step=step, time=0, latency=0, wall=0)])
    log.close()
    header, *rows = (tmp_path / "steps.csv").read_text().splitlines()
    assert header.startswith("worker,step,")
    assert 10 < len(rows) < 60
    assert [int(row.split(",")[1]) for row in rows] == list(range(501 - len(rows), 501))
