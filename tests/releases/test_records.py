"""The record and the restarted run of a release open whole, and tell the story that the release told."""

import html
import json
import os
import shutil
from pathlib import Path

import pytest

from paceline import cli
from tests.releases import FIXTURES, RELEASES
from tests.releases.stored_runs import lost, output_of
from tests.trainer.conftest import s3_server  # noqa: F401 - a fixture

RECORDS = [record for release in RELEASES for record in FIXTURES.glob(f"{release}/record")]
RESTARTED_RUNS = sorted(FIXTURES.glob("*/restarted"))
WORKERS = ("worker-0", "worker-1")
STEPS = 36


def release_of(fixture: Path) -> str:
    return fixture.parent.name


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "120")  # In a narrower terminal, `describe` shortens long messages.


@pytest.fixture(params=RECORDS, ids=release_of)
def record(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture(params=["volume", pytest.param("s3", marks=pytest.mark.cluster)])
def address(request: pytest.FixtureRequest, record: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The address of the training in a copy of its storage."""
    storage = record / "storage"
    if request.param == "volume":
        return f"{shutil.copytree(storage, tmp_path / 'volume')}/digits"
    server = request.getfixturevalue("s3_server")
    for name, value in server.environment().items():
        monkeypatch.setenv(name, value)
    bucket = server.bucket()
    shutil.copytree(storage, server.folder / bucket / "team")
    return f"s3://{bucket}/team/digits"


def check_description(capsys: pytest.CaptureFixture[str], source: str | Path, fixture: Path) -> None:
    """Check that both forms of `paceline describe` say all that the release has said."""
    released = json.loads((fixture / "describe.json").read_text())
    story = json.loads(output_of(capsys, "describe", source, "-o", "json"))
    assert lost(released, story, "story") == []
    assert [len(story[key]) for key in ("attempts", "incidents")] == [
        len(released[key]) for key in ("attempts", "incidents")
    ]

    text = " ".join(output_of(capsys, "describe", source).split())
    assert text.startswith(f"{released['training']}: Succeeded")
    for incident in released["incidents"]:
        assert incident["message"] in text
        assert f"{incident['lost_seconds']} s" in text
        assert all(incident[key] in text for key in ("reason", "node", "new_node") if incident[key])


def check_report(run: Path, fixture: Path) -> None:
    """Check that a run's report has its curves, and each incident with its evidence."""
    page = html.unescape((run / "report.html").read_text())
    assert all(text in page for text in (*WORKERS, "Succeeded", "<svg"))
    for incident in json.loads((fixture / "describe.json").read_text())["incidents"]:
        assert incident["message"][1:] in page  # The page may start it with a capital.
        for evidence in ("traceback", "stacks", "log"):
            assert all(line in page for line in incident[evidence].splitlines()[-3:])


def test_released_record_has_a_crash_a_hang_and_a_move(record: Path) -> None:
    crash, hang = json.loads((record / "describe.json").read_text())["incidents"]
    assert (crash["reason"], "KeyError" in crash["traceback"]) == ("CommandFailed", True)
    assert (hang["reason"], hang["new_node"], "with_incidents.py" in hang["stacks"]) == ("WorkerHung", "node-c", True)


def test_describe_reads_a_released_record(record: Path, address: str, capsys: pytest.CaptureFixture[str]) -> None:
    check_description(capsys, address, record)


def test_logs_reads_a_released_record(record: Path, address: str, capsys: pytest.CaptureFixture[str]) -> None:
    for worker in WORKERS:
        assert output_of(capsys, "logs", address, worker, "--timestamps") == (record / f"{worker}.log").read_text()
    lines = output_of(capsys, "logs", address, "worker-1").splitlines()
    steps = [line for line in lines if "has finished step" in line]
    assert steps == [f"rank 1 has finished step {step}" for step in range(1, STEPS + 1)]
    assert output_of(capsys, "logs", address, "worker-1", "--previous").splitlines()[:12] == steps[12:24]


def test_report_reads_a_released_record(record: Path, address: str, capsys: pytest.CaptureFixture[str]) -> None:
    output_of(capsys, "report", address)
    (run,) = Path("runs").iterdir()
    check_report(run, record)
    (archive,) = record.glob("storage/*/record/*/2/worker-0/*.details/*.tar.gz")
    shutil.unpack_archive(archive, "details")
    assert (run / "steps.csv").read_text() == Path("details/steps.csv").read_text()
    assert f"rank 1 has finished step {STEPS}" in (run / "logs/worker-1.log").read_text()


@pytest.mark.parametrize("fixture", RESTARTED_RUNS, ids=release_of)
def test_released_run_with_a_restart_opens(fixture: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = shutil.copytree(fixture / "run", tmp_path / "stored")
    check_description(capsys, run, fixture)
    output_of(capsys, "report", run)
    check_report(run, fixture)
    first = json.loads(output_of(capsys, "top", run / "attempt-1", "--output", "json"))["status"]
    recorded = json.loads((run / "attempt-1/status.json").read_text())
    assert [worker["step"] for worker in first["workers"]] == [worker["step"] for worker in recorded["workers"]]


@pytest.mark.parametrize("record", RECORDS[1:], ids=release_of)
def test_released_description_and_evidence_are_shown(capsys, record: Path, address: str) -> None:
    released = json.loads((record / "describe.json").read_text())
    assert released["evidence"]["ranks"][0]["parameters"]
    text = output_of(capsys, "describe", address)
    assert all(
        fact in text for fact in ("python with_incidents.py crash hang", released["description"]["software"]["torch"])
    )


@pytest.mark.parametrize("record", RECORDS[:1], ids=release_of)
def test_record_without_a_description_is_listed_and_says_what_is_unknown(
    capsys, record: Path, address: str, monkeypatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", os.devnull)
    released = json.loads((record / "describe.json").read_text())
    storage = address.removesuffix("/digits")
    (run,) = json.loads(output_of(capsys, "list", storage, "-o", "json"))
    assert (run["name"], run["phase"], run["is_own_step"]) == ("digits", "Succeeded", False)
    assert run["step"] == json.loads(output_of(capsys, "describe", address, "-o", "json"))["step"]
    assert (run["incidents"], run["started"]) == (len(released["incidents"]), released["started"])
    text = output_of(capsys, "describe", f"{storage}/{run['id']}")
    assert f"Run {run['id']}. Its command, image, code and versions are unknown" in text
    assert cli.main(["submit", "--from", f"{storage}/{run['id']}"]) == 2
    assert "its record does not say what ran" in capsys.readouterr().err
