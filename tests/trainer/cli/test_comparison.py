"""The comparison page of `paceline report A B`."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline import cli
from paceline.diagnosis.analysis.worker_statistics import WorkerStatistics
from paceline.diagnosis.reports.manifest_differences import differences
from tests.support.run_builders import a_result, a_row, a_run, a_status, a_worker, write_steps
from tests.support.trainer.report import Reader, a_run_without_steps


def a_run_of(folder: Path, seconds: float, loss: float, **result: Any) -> str:
    """Create a run of four workers and 100 steps, with this step time and final loss."""
    run = a_run(folder, result=a_result(a_status(), **result), status=a_status())
    rows = [a_row(w, s, time=1_800_000_000 + s * seconds, loss=loss * 100 / s) for s in range(1, 101) for w in range(4)]
    write_steps(folder, rows)
    return str(run.folder)


def test_two_runs_are_shown_side_by_side(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    slow, fast = a_run_of(tmp_path / "slow", 0.2, 0.01), a_run_of(tmp_path / "fast", 0.1, 0.02)
    file = Path(fast, "manifest.yaml")
    other = yaml.safe_load(file.read_text())
    other["spec"]["parameterServer"]["strategy"] = "Asynchronous"
    file.write_text(yaml.safe_dump(other))
    assert cli.main(["report", slow, fast]) == 0
    assert capsys.readouterr().out.startswith(f"{slow}/comparison.html: ")
    read = Reader(Path(slow, "comparison.html").read_text())
    assert "slow and fast" in read.words
    assert "B processed 2.00 times as many batches per second as A." in read.words
    assert "batches per second 20.2 40.2" in read.words
    assert "final loss 0.01 0.02" in read.words
    assert "time to a loss of 0.02 9.8 s 10.0 s" in read.words
    assert "spec.parameterServer.strategy Synchronous Asynchronous" in read.words
    assert [load for load in read.loads if load != "data:,"] == []


def test_resumed_run_has_no_time_to_loss(tmp_path: Path) -> None:
    whole, rest = (
        a_run_of(tmp_path / "a", 0.1, 0.01),
        a_run_of(tmp_path / "b", 0.1, 0.02, resumed_from="a/checkpoints/x"),
    )
    assert cli.main(["report", rest, whole]) == 0
    assert "time to a loss of 0.02 5.0 s goodput" in Reader(Path(rest, "comparison.html").read_text()).words


def test_identical_weights_are_reported(tmp_path: Path) -> None:
    runs = [a_run_of(tmp_path / name, 0.1, 0.01, weights_sha256="5f" * 32) for name in "xyz"]
    assert cli.main(["report", *runs]) == 0
    words = Reader(Path(runs[0], "comparison.html").read_text()).words
    assert "x, y and z" in words
    assert "The weights of A and B are the same, bit for bit." in words
    assert "The weights of A and C are the same, bit for bit." in words
    assert "What differs Nothing that is recorded." in words


def test_diverged_run_shows_a_non_finite_final_loss(tmp_path: Path) -> None:
    good, bad = a_run_of(tmp_path / "good", 0.1, 0.01), a_run_of(tmp_path / "bad", 0.1, 1e30)
    odd = {"worker": 0, "step": 101, "value": "inf"}
    reported = {"accuracy": 0.0, "perplexity": None}
    workers = [a_worker(w, loss=None, loss_not_finite=odd, reported=reported) for w in range(4)]
    Path(bad, "status.json").write_text(json.dumps(a_status(workers)))
    assert cli.main(["report", good, bad]) == 0
    words = Reader(Path(good, "comparison.html").read_text()).words
    assert "accuracy 0.99 0 perplexity not finite final loss 0.01 not finite" in words
    assert "time to a loss of 0.01 10.0 s goodput" in words


def test_run_without_steps_can_be_compared(tmp_path: Path) -> None:
    trained, other = a_run_of(tmp_path / "x", 0.1, 0.01), a_run_without_steps(tmp_path / "y")
    assert cli.main(["report", str(other.folder), trained, "-o", str(tmp_path / "page.html")]) == 0
    assert "result Interrupted Succeeded" in Reader((tmp_path / "page.html").read_text()).words


def test_comparing_more_than_8_runs_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    runs = [str(a_run_without_steps(tmp_path / str(n)).folder) for n in range(9)]
    assert cli.main(["report", *runs]) == 2
    assert "cannot compare 9 runs: the maximum is 8" in capsys.readouterr().err


def _with(**variables: str) -> dict[str, Any]:
    return {
        "containers": [
            {"name": "it", "command": ["a", "b"], "env": [{"name": k, "value": v} for k, v in variables.items()]}
        ]
    }


@pytest.mark.parametrize(
    ("manifests", "expected"),
    [
        ([{"a": 1, "b": 2}, {"b": 2, "a": 1}], []),
        ([{"a": {"b": 1}}, {"a": {"b": 2}}, {}], [("a.b", "1", "2", "not set")]),
        ([{"a": {}}, {}], [("a", "{}", "not set")]),
        (
            [_with(DATA="one", KIND="x"), _with(KIND="x", DATA="two")],
            [("containers[it].env[DATA].value", "(not shown)", "(not shown)")],
        ),
        ([_with(RATE="1e-3"), _with(RATE="0.1")], [("containers[it].env[RATE].value", "1e-3", "0.1")]),
        (
            [_with(PASSWORD="1"), _with(PASSWORD="2")],
            [("containers[it].env[PASSWORD].value", "(not shown)", "(not shown)")],
        ),
        ([{"args": ["--api-key", "one"]}, {"args": ["--api-key", "two"]}], [("args", *["--api-key (not shown)"] * 2)]),
        ([{"args": ["x" * 300, "1"]}, {"args": ["x" * 300, "2"]}], [("args", f"...{'x' * 49} 1", f"...{'x' * 49} 2")]),
        ([{"command": ["a", "b"]}, {"command": ["a"]}], [("command", "a b", "a")]),
        ([{"a": [[1], [2]]}, {"a": [[1], [3]]}], [("a[1]", "2", "3")]),
    ],
)
def test_manifest_differences_are_listed_by_field(manifests: list[Any], expected: list[tuple[str, ...]]) -> None:
    assert differences([json.dumps(each) for each in manifests]) == expected


def test_final_loss_is_that_of_the_runs_own_report(tmp_path: Path) -> None:
    first, second = a_run_of(tmp_path / "first", 0.1, 0.01), a_run_of(tmp_path / "second", 0.1, 0.02)
    Path(first, "status.json").write_text(json.dumps(a_status(recent_loss=0.024)))
    assert cli.main(["report", first]) == cli.main(["report", first, second]) == 0
    assert "mean loss of the last steps 0.024" in Reader(Path(first, "report.html").read_text()).words
    assert "final loss 0.024 0.02" in Reader(Path(first, "comparison.html").read_text()).words


@pytest.mark.parametrize(("steps", "expected"), [(1, 1), (40, 38.5), (2000, 1975.5)])
def test_final_loss_is_the_mean_of_a_tenth_of_the_steps_and_at_most_50(steps: int, expected: float) -> None:
    worker = WorkerStatistics(steps=None, step=steps)
    worker.recent_losses.extend(range(1, steps + 1))
    assert worker.recent_loss == expected
