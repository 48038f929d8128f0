"""`paceline explain` estimates each strategy's throughput. The benchmark `estimates` compares that with real runs."""

import re
from pathlib import Path
from typing import Any

import pytest

from paceline import cli
from tests.support.run_builders import a_row, a_run, write_steps


def test_throughput_is_estimated_from_the_recorded_steps(tmp_path: Path, capsys: Any) -> None:
    folder = a_run(tmp_path / "run").folder
    waits = (0.001, 0.2, 0.2, 0.2)  # Worker 0 works for 250 ms in each step, and the others for 50 ms.
    write_steps(folder, [a_row(worker, step, wait, 0.25) for step in range(1, 41) for worker, wait in enumerate(waits)])
    assert cli.main(["explain", str(folder)]) == 0
    output = capsys.readouterr().out
    estimates = dict(re.findall(r"^(\w+) +([\d.]+)  [\d.]+$", output, re.MULTILINE))
    assert float(estimates["Synchronous"]) == pytest.approx(4 / 0.25, rel=0.02)
    assert float(estimates["DelayAdaptive"]) == pytest.approx(3 / 0.05 + 1 / 0.25, rel=0.02)
    assert "times as many batches" in output


def test_explain_rejects_a_run_without_steps(tmp_path: Path, capsys: Any) -> None:
    (tmp_path / "manifest.yaml").touch()
    assert cli.main(["explain", str(tmp_path)]) == 2
    assert "an estimate needs at least 10 steps from each worker" in capsys.readouterr().err
