"""The values that a script reports or that its framework logs, from the queue to the pages and the metrics."""

import json
import math
import subprocess
import sys
import urllib.request
from itertools import pairwise

import pytest
from prometheus_client.parser import text_string_to_metric_families

from paceline.diagnosis.probe.reported_values import ReportedValues
from paceline.diagnosis.reports import loss_curves
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline_core.diagnosis import reported
from tests.support import runs

MARKUP = """eval <script>alert("a\\b")</script> 'x' {y}"""
SCRIPT = f"""
import os, time, torch, torch.distributed as dist, paceline
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(1, 21):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if step % 5 == 0:
        paceline.report(eval_loss=dist.get_rank() + 1 / step, diverged=float("nan"), **{{{MARKUP!r}: step}})
        paceline.report(**{{f"class {{number}}": step for number in range(10_000)}})
while not os.path.exists("scraped"):
    time.sleep(0.1)
dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["train_loss", "eval_accuracy", "eval_aux_loss", "eval_loss"], "eval_loss"),
        (["val_loss_step", "val_loss_epoch"], "val_loss_epoch"),
        (["loss/train", "Loss/val"], "Loss/val"),
        (["test_loss", "value_loss", "interval_loss"], None),
    ],
)
def test_loss_of_the_evaluation_is_recognized_by_its_name(names, expected):
    assert reported.evaluation_loss(dict.fromkeys(names)) == expected


def test_many_logged_names_leave_room_for_the_evaluation(caplog):
    values = ReportedValues()
    values.add_logged({f"class {number}": 1.0 for number in range(10_000)} | {"loss": 1.0, "text": "a", 7: 1.0}, 1)
    values.add_logged({f"eval_{number}": 1.0 for number in range(10_000)} | {"eval_loss": 2.0, "eval_runtime": 1}, 2)
    taken = values.take()
    assert (len(taken), taken["eval_loss"], caplog.messages) == (reported.MAX_NAMES, [(2, 2.0)], [])
    assert not taken.keys() & {"loss", "text", "eval_runtime"}


def test_long_curve_keeps_its_ends_and_stays_even():
    curves = {}
    for step in range(1, 20_001):
        curves = reported.continued(curves, {"accuracy": [(step, step / 2)]})
    steps = [step for step, _ in curves["accuracy"]]
    assert (steps[0], curves["accuracy"][-1]) == (1, (20_000, 10_000))
    assert 50 < len(steps) <= reported.CURVE_POINTS
    assert max(later - earlier for earlier, later in pairwise(steps)) < 500


def test_restart_replaces_the_values_of_the_steps_that_it_discards():
    def start(begin, end, values):
        return LossCurves(begin, end, is_by_step=True, has_own_steps=True, workers=1, reported=values)

    first = start(0, 35, {"eval_loss": [(10, 3.0), (20, 2.0), (30, 9.0)]})
    second = start(20, 40, {"eval_loss": [(40, 1.0)]})
    assert loss_curves.joined(first, second).reported == {"eval_loss": [(10, 3.0), (20, 2.0), (40, 1.0)]}


@pytest.mark.slow
def test_command_reports_many_names_with_markup_and_breaks_no_page_or_metric(tmp_path, paceline):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-P", "-m", "paceline.cli", "run", "--workers", "2", "--run-dir", "run", "--"]
    command += [sys.executable, "-m", "torch.distributed.run", "train.py"]

    def scraped():
        try:
            address = json.loads((tmp_path / "run/endpoints.json").read_text())["status"].removesuffix("status")
            families = text_string_to_metric_families(urllib.request.urlopen(f"{address}metrics").read().decode())
        except (OSError, ValueError):
            return None
        samples = (each for family in families for each in family.samples if "reported_value" in each.name)
        values = {each.labels["name"]: each.value for each in samples}
        return (address, values) if values.get("eval_loss") == 1 / 20 else None

    with subprocess.Popen(command, cwd=tmp_path, env=runs.environment()) as running:
        try:
            runs.eventually(scraped)
            address, values = scraped()
            live = urllib.request.urlopen(address).read().decode()
        finally:
            (tmp_path / "scraped").touch()
    assert running.returncode == 0
    assert (len(values), values[MARKUP], math.isnan(values["diverged"])) == (reported.MAX_NAMES, 20, True)
    curves = json.loads((tmp_path / "run/timeline.json").read_text())[0]["reported"]
    assert curves["eval_loss"] == [[step, 1 / step] for step in (5, 10, 15, 20)]
    paceline("report", tmp_path / "run")
    for page in (live, (tmp_path / "run/report.html").read_text()):
        assert ("<script>alert" in page, "&lt;script&gt;alert" in page) == (False, True)
        assert "eval_loss, by step" in page
