"""`paceline report`: what the page says, and that it needs nothing but a browser."""

import json
import random
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from paceline import cli
from paceline.diagnosis.reports import steps_csv
from paceline.diagnosis.reports.sources import run_folders
from tests.observability import browser
from tests.support.run_builders import VERDICT, a_result, a_row, a_run, a_status, a_worker, straggling, write_steps
from tests.support.script_edits import edited
from tests.support.trainer.report import Reader, a_run_without_steps

pytestmark = pytest.mark.slow

ERROR = {
    "replica": "worker-1",
    "message": "ZeroDivisionError: <b>division</b> by zero",
    "traceback": "Traceback (most recent call last):\n  1 / 0\nZeroDivisionError: <script>alert(1)</script>",
    "victims": ["worker-0", "ps-0"],
}


def a_synchronous_run(folder: Path) -> run_folders.Run:
    """Four workers; worker-2 waits 1 ms in each step, the others 30."""
    run = a_run(folder, result=a_result(straggling()), status=straggling())
    write_steps(folder, [a_row(w, s, 0.001 if w == 2 else 0.03) for s in range(1, 101) for w in range(4)])
    return run


def an_asynchronous_run(folder: Path) -> run_folders.Run:
    """Write a run of four workers. worker-3 is slow, and every tenth gradient of it is rejected."""
    workers = [a_worker(w, lag_seconds=None, lag_share=None) for w in range(3)]
    slow = a_worker(3, lag_seconds=None, lag_share=None, verdicts=["slow", "stale"], rejected=10)
    run_status = a_status([*workers, slow], strategy="Asynchronous")
    run = a_run(folder, result=a_result(run_status), status=run_status)
    rows = [a_row(w, s, staleness=w) for s in range(1, 101) for w in range(3)]
    for s in range(1, 101):
        rejected = {"staleness": 12, "accepted": False, "reason": "stale"} if s % 10 == 0 else {}
        rows.append(a_row(3, s, 0.01, **rejected))
    write_steps(folder, rows)
    return run


def a_failed_run(folder: Path) -> run_folders.Run:
    """worker-1 failed; the log of steps ends in half a line."""
    run = a_run(folder, result=a_result(a_status(), "Failed", error=ERROR), status=a_status())
    write_steps(folder, [a_row(w, s) for s in range(1, 30) for w in range(4)], tail="3,30,30,18000")
    (folder / "logs").mkdir()
    (folder / "logs/worker-1.log").write_text("\n".join(f"line {i} <i>\x1b[31m" for i in range(100)))
    return run


def a_killed_run(folder: Path) -> run_folders.Run:
    """Create a run without a result file."""
    run = a_run(folder, endpoints={"status": "http://127.0.0.1:9/status"})
    write_steps(folder, [a_row(w, s) for s in range(1, 30) for w in range(4)])
    return run


def a_large_run(folder: Path) -> run_folders.Run:
    """Forty workers, 30,000 steps in all; worker-33 makes the others wait."""
    run_status = a_status([a_worker(w) for w in range(40)], overall_verdict=VERDICT | {"worker": 33})
    run = a_run(folder, result=a_result(run_status), status=run_status)
    manifest = edited((folder / "manifest.yaml").read_text(), {"replicas: 4": "replicas: 40"})
    (folder / "manifest.yaml").write_text(manifest)
    rng = random.Random(7)
    rows = [a_row(w, s, 0.001 if w == 33 else rng.uniform(0.025, 0.03)) for s in range(1, 751) for w in range(40)]
    write_steps(folder, rows)
    return run


RUNS = [
    a_synchronous_run,
    an_asynchronous_run,
    a_failed_run,
    a_run_without_steps,
    a_killed_run,
    a_large_run,
]


def page(run: run_folders.Run) -> str:
    assert cli.main(["report", str(run.folder)]) == 0
    return (run.folder / "report.html").read_text()


def test_lag_is_the_median_wait_minus_the_workers_wait(tmp_path: Path) -> None:
    read = steps_csv.read(a_synchronous_run(tmp_path).folder, 4, rounds=True)
    assert read.rounds == 100
    assert read.workers[2].lag == pytest.approx(100 * 0.029)
    assert read.workers[0].lag == 0
    assert read.workers[1].phases["wait"] == pytest.approx(3.0)
    assert read.unreadable == 0


def check_needs_no_network_or_javascript(text: str, read: Reader) -> None:
    anchors = {f"#{name}" for name in re.findall(r' id="([^"]+)"', text)}
    assert [load for load in read.loads if load != "data:," and load not in anchors] == []
    assert not {"script", "iframe", "object", "embed", "img", "base"} & set(read.tags)
    assert read.tags.count("link") == 1
    assert not re.search(r"@import|@font-face|url\(|expression\(", text)
    assert len(text) < 700_000
    assert max(read.polylines, default=0) <= 500


@pytest.mark.parametrize(
    ("make", "there", "gone"),
    [
        (
            a_synchronous_run,
            [
                "Succeeded after 20.0 s.",
                "worker-2 made the others wait: 97% of all waiting",
                "cause: compute",
                "Goodput 70% of 20.0 s",
                "Sum over 100 steps",
                "2.9 s, 100%",
                "accuracy 0.99",
                "torch 2.13",
            ],
            ["Staleness", "Failure"],
        ),
        (
            an_asynchronous_run,
            [
                "worker-3 was slow and stale.",
                "Nobody made the others wait",
                "Staleness",
                "10 of 400 gradients, 2.5%",
                "worker-3 10 10.0%",
                "Slowest workers",
            ],
            ["Stragglers", "Failure"],
        ),
        (
            a_failed_run,
            [
                "Failed after 20.0 s: worker-1: ZeroDivisionError: <b>division</b> by zero.",
                "worker-1 failed first.",
                "Stopped as a result: worker-0, ps-0.",
                "<script>alert(1)</script>",
                "line 99 <i>?[31m",
                "line 60",
                "of which 1 lines could not be read",
            ],
            ["line 59 "],
        ),
        (
            a_run_without_steps,
            ["Interrupted after 20.0 s.", "No worker reported a step", "Not measured in this run."],
            ["Failure"],
        ),
        (
            a_killed_run,
            ["Unknown: no response: the run is starting, is stopping or was killed", "Gradient latency"],
            ["Failure"],
        ),
        pytest.param(
            a_large_run,
            ["the other 37 workers", "The worst 20 workers are shown, 20 others are not.", "worker-33 made"],
            [],
            marks=pytest.mark.slow,
        ),
    ],
    ids=lambda f: getattr(f, "__name__", ""),
)
def test_report_is_self_contained_and_has_the_expected_text(
    make: Any, there: list[str], gone: list[str], tmp_path: Path
) -> None:
    html = page(make(tmp_path / "run"))
    read = Reader(html)
    check_needs_no_network_or_javascript(html, read)
    words = read.words
    assert [text for text in there if text not in words] == []
    assert [text for text in gone if text in words] == []


def test_unfinished_run_can_be_reported(tmp_path: Path) -> None:
    run = a_killed_run(tmp_path)
    (tmp_path / "status.json").write_text(json.dumps(straggling(finished=False)))
    words = Reader(page(run)).words
    assert "worker-2 made the others wait" in words


def test_resumed_run_reports_the_rate_of_its_own_updates(tmp_path: Path) -> None:
    """The run made 100 of its 5,100 updates, in 4 s."""
    run_status = a_status(version=5100)
    run = a_run(tmp_path, result=a_result(run_status, resumed_from="runs/x/checkpoints/step-5000"), status=run_status)
    write_steps(tmp_path, [a_row(w, s, version=5000 + s) for s in range(1, 101) for w in range(4)])
    words = Reader(page(run)).words
    assert "updates 5,100 updates per second 25.0" in words
    assert "resumed from runs/x/checkpoints/step-5000" in words
    assert "CPUs 2 Python" in words


def test_restarted_run_says_which_steps_are_shown(tmp_path: Path) -> None:
    restarts = [{"alone": False, "step": None}, {"alone": True, "step": None}, {"alone": False, "step": 5000}]
    run = a_run(tmp_path, result=a_result(a_status(), restarts=restarts, folder=str(tmp_path)), status=a_status())
    write_steps(tmp_path, [a_row(w, s) for s in range(5001, 5100) for w in range(4)])
    message = (
        "restarted 2 times: step statistics cover the last attempt, from step 5,000; earlier steps are in attempt-2."
    )
    assert message in Reader(page(run)).words


def test_report_is_written_to_the_output_path(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = a_synchronous_run(tmp_path / "run")
    assert cli.main(["report", str(run.folder), "-o", str(tmp_path / "x.html")]) == 0
    assert capsys.readouterr().out.startswith(f"{tmp_path}/x.html: ")
    assert cli.main(["report", str(run.folder), "-o", str(tmp_path / "no/x.html")]) == 2
    assert capsys.readouterr().err == f"{tmp_path}/no/x.html: cannot be written: No such file or directory\n"


@pytest.mark.cluster
@browser.NEEDED
@pytest.mark.parametrize("make", RUNS, ids=lambda f: f.__name__)
def test_report_renders_in_a_browser_without_errors(make: Any, tmp_path: Path) -> None:
    """No host name resolves, and the rendered page matches the written one."""
    run = make(tmp_path / "run")
    file = run.folder / "report.html"
    expected = Reader(page(run))
    done = subprocess.run(
        [
            str(browser.BROWSER),
            *browser.AS_ROOT,
            "--headless=new",
            "--disable-gpu",
            "--host-resolver-rules=MAP * ~NOTFOUND",
            "--enable-logging=stderr",
            f"--user-data-dir={tmp_path}/profile",
            "--window-size=1200,2000",
            f"--screenshot={tmp_path}/page.png",
            "--dump-dom",
            file.as_uri(),
        ],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 0, done.stderr
    assert "CONSOLE" not in done.stderr
    assert (tmp_path / "page.png").stat().st_size > 20_000
    seen = Reader(done.stdout)
    assert seen.words == expected.words
    assert seen.tags.count("svg") == expected.tags.count("svg")
