"""Paceline's JSON output contains no NaN, which most parsers reject."""

import math
import re
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from paceline.base import json_text
from paceline.cli import report_command
from paceline.cli.top import Options, top
from paceline.diagnosis.probe import failure
from paceline.diagnosis.probe.process_trace import ProcessTrace
from paceline.diagnosis.reports import status_answer
from paceline.diagnosis.telemetry import http_pages, metrics
from paceline.launch.local.display import JsonDisplay, TextDisplay, summary
from paceline_core.result import Result
from tests.support.inprocess import Served, Trainee
from tests.support.run_builders import a_result, a_run, a_status, a_worker
from tests.support.trainer.json_text import strictly

SOURCE = Path(__file__).parents[3] / "trainer/paceline"
BETWEEN_PROCESSES = {  # both ends are Python's, which reads what it writes; NaN has to arrive as NaN
    "base/json_text.py",
    "base/transport/frames.py",
    "training/model/optimizer_state.py",
    "training/control/collectives/json_values.py",
    "training/backends/all_reduce/member.py",
    "training/backends/parameter_server/local_steps/learner_rounds.py",
    "training/backends/parameter_server/pod/exchange.py",
}
REFUSES_NAN = {
    "training/checkpoint/manifest.py",
    "training/model/safetensors_files.py",
    "training/model/state_values.py",
}  # which has a spelling of its own for it
HASHED = {"training/checkpoint/commit.py"}  # a specification, which is finite
WITHOUT_FLOATS = {
    "launch/_torch/compiler_caches.py",
    "launch/results/volume_files.py",
    "launch/pod_setup/image_python.py",
    "diagnosis/probe/loader_samples.py",
    "examples/stacks/tiny.py",
    "base/secret_masks.py",
}  # Names, sizes, steps, lines and example texts.
NOT_FINITE = [math.nan, math.inf, -math.inf]


@pytest.mark.parametrize("value", NOT_FINITE)
def test_nonfinite_numbers_become_null(value: float) -> None:
    found = json_text.dumps({"a": value, "b": [1, (value, 2.5)], "c": {"d": value}, "e": "nan", "f": True, "g": None})
    assert strictly(found) == {"a": None, "b": [1, [None, 2.5]], "c": {"d": None}, "e": "nan", "f": True, "g": None}


def test_only_listed_modules_write_json() -> None:
    found = {
        str(path.relative_to(SOURCE))
        for path in SOURCE.rglob("*.py")
        if re.search(r"\bjson\.dumps?\(|\bimport dumps\b|dump_json\(", path.read_text())
    }
    assert found == BETWEEN_PROCESSES | REFUSES_NAN | HASHED | WITHOUT_FLOATS
    for name in REFUSES_NAN:
        text = (SOURCE / name).read_text()
        assert text.count("json.dumps(") == text.count("allow_nan=False"), name


def with_losses(value: float | None) -> dict[str, Any]:
    workers = [
        a_worker(w, loss=value, step_seconds=value, reported={"loss": value, "accuracy": value}) for w in range(4)
    ]
    return a_status(workers)


@pytest.mark.parametrize("value", NOT_FINITE)
def test_all_json_outputs_replace_nonfinite_numbers(
    value: float, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    status = with_losses(value)
    web = http_pages.serve("127.0.0.1:0", metrics.of_server("test", 0, metrics.DETAILED), {"/status": lambda: status})
    with urllib.request.urlopen(f"http://127.0.0.1:{web.server_address[1]}/status", timeout=10) as answer:
        page = strictly(answer.read().decode())
    web.shutdown()
    web.server_close()
    assert page == with_losses(None)
    status_answer.read(page, "here")
    failure.write_summary({"loss": value, "reported": {"a": value}}, str(tmp_path / "log"))
    assert strictly((tmp_path / "log").read_text()) == {"summary": {"loss": None, "reported": {"a": None}}}
    trace = ProcessTrace("worker-0", 0.0, offset=value)
    trace.write(str(tmp_path))
    assert strictly((tmp_path / "traces/worker-0.json").read_text())["offset"] is None
    JsonDisplay().progress(status)
    top(a_run(tmp_path / "run", result=a_result(status), status=status), Options(output="json"))
    for line in capsys.readouterr().out.splitlines():
        strictly(line)


@pytest.mark.parametrize("value", [None, *NOT_FINITE])
def test_displays_accept_null_and_nonfinite_values(
    value: float | None, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    status = with_losses(value) | {"version": 100}
    run = a_run(tmp_path / "run", result=a_result(status, reported={"accuracy": value}), status=status)
    top(run, Options(once=True))
    display = TextDisplay()
    display.progress(status)
    display.result(Result.from_json({**a_result(status, reported={"accuracy": value}), "folder": "here"}))
    assert "accuracy not finite" in "\n".join(
        summary(Result.from_json({**a_result(status, reported={"accuracy": value}), "folder": "x"}))
    )
    assert "not finite" in report_command.page(run)[0]
    assert "accuracy not finite" in capsys.readouterr().out


def test_status_file_stores_reported_nan_as_null(tmp_path: Path) -> None:
    served = Served(tmp_path)
    trainee = Trainee(served.address)
    trainee.steps(range(1))
    trainee.session.reporter.report({"loss": math.nan, "accuracy": math.inf})
    trainee.session.leave()
    served.stop()
    [worker] = strictly((tmp_path / "status.json").read_text())["workers"]
    assert (worker["loss"], worker["reported"]) == (None, {"loss": None, "accuracy": None})
