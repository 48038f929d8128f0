"""The most costly lines and the flame graphs, in reports and comparisons."""

import re

import pytest

from paceline.cli import comparison_command, report_command
from paceline.diagnosis.reports import code_sections, sections
from paceline.diagnosis.reports.charts import flame_graph
from paceline.diagnosis.reports.code_profile import CodeView
from paceline.diagnosis.reports.sections import Facts
from paceline.diagnosis.reports.steps_csv import StepCurves, WorkerSteps
from paceline_core.errors import SpecError
from tests.support.run_builders import a_result, a_run, a_status, serving
from tests.support.trainer.report import Reader


def a_view(*lines, worker=None, file="train.py"):
    """Return a view of these (line, call, seconds)."""
    return {
        "worker": worker,
        "step_seconds": sum(seconds for *_, seconds in lines),
        "lines": [
            {"location": {"file": file, "line": line, "function": "main"}, "call": call, "seconds": seconds}
            for line, call, seconds in lines
        ],
        "stacks": [{"frames": [f"main ({file}:{line})", call], "seconds": seconds} for line, call, seconds in lines],
    }


def ended(folder, *views):
    return a_run(folder, result=a_result(a_status()), **({"code": {"views": views}} if views else {}))


def test_slow_worker_stands_beside_the_others():
    views = a_view((7, "sleep", 3), (9, "", 1), worker=2), a_view((9, "", 2))
    facts = Facts("Synchronous", None, None, StepCurves(None, rounds=0), code=[CodeView(**view) for view in views])
    table = code_sections.costly_lines(facts)
    assert table.head == ("line", "share", "worker-2", "the others")
    assert table.rows == [
        ("train.py:7, in main (sleep)", "75%", "3.0 s", "-"),
        ("train.py:9, in main", "25%", "1.0 s", "2.0 s"),
    ]
    assert ['class="w2"' in chart.svg for chart in code_sections.flame_graphs(facts).charts] == [True, False]


def test_flame_graph_merges_callers_and_leaves_out_slivers():
    svg = flame_graph.chart("", [("ac", 1), ("d", 1), ("ab", 2), ("e", 1e-9)], "w0", str).svg
    boxes = re.findall(r'x="(\d+).00%" y="(\d+)" width="(\d+).*?title="(.)', svg)
    assert [" ".join(box) for box in boxes] == ["0 0 75 a", "0 20 50 b", "50 20 25 c", "75 0 25 d"]


def test_report_draws_stacks_of_64_frames(tmp_path):
    view = a_view((7, "", 1)) | {"stacks": [{"frames": [f"f{depth}" for depth in range(64)], "seconds": 1}]}
    assert report_command.page(ended(tmp_path, view))[0].count("<foreignObject") == 64


def test_names_stay_text(tmp_path):
    name = '"></div></svg><script>alert(1)</script>\x1b\u202e'
    run = ended(tmp_path / "b", a_view((1, name, 1), file=name))
    for page in (report_command.page(run)[0], comparison_command.page([ended(tmp_path / "a", a_view()), run])):
        assert "script" not in Reader(page).tags
        assert "<script>alert(1)</script>??:1, in main" in Reader(page).words


@pytest.mark.parametrize(
    ("before", "expected"),
    [
        ([a_view((7, "sleep", 1), (8, "backward", 1))], "(sleep) 1.0 s 3.0 s +2.0 s"),
        ([a_view((7, "backward", 1))], "(sleep) - 3.0 s +3.0 s"),
        ([a_view((1, "sleep", 3), (2, "backward", 1))], "No line grew"),
        ([], "A has no sampled stacks"),
    ],
)
def test_comparison_shows_lines_that_grew_and_not_those_that_moved(tmp_path, before, expected):
    runs = [ended(tmp_path / "a", *before), ended(tmp_path / "b", a_view((7, "sleep", 3), (8, "backward", 1)))]
    words = Reader(comparison_command.page(runs)).words
    assert expected in words
    assert "train.py:8" not in words


@pytest.mark.parametrize("code", [200, 404])
def test_report_of_a_running_run_requests_the_profile(tmp_path, code):
    with serving({"/status": (200, a_status()), "/code": (code, {"views": [a_view((7, "", 1))]})}) as address:
        page, _ = report_command.page(a_run(tmp_path, endpoints={"status": f"{address}/status"}))
    assert ("Flame graph" in page) is (code == 200)


@pytest.mark.parametrize("stack", [{"frames": ["f"] * 2000, "seconds": 1}, {"frames": [], "seconds": -1}])
def test_invalid_profile_is_refused(tmp_path, stack):
    with pytest.raises(SpecError, match=r"code\.json: cannot be read"):
        ended(tmp_path, a_view() | {"stacks": [stack]}).code()


@pytest.mark.parametrize(("ranks", "colours"), [([3, 1], ["w3", "w1"]), ([9, 1], ["w1", "w2"])])
def test_colours_follow_the_ranks_and_differ(ranks, colours):
    steps = StepCurves(None, rounds=0)
    steps.workers = {rank: WorkerSteps(1, 1.0) for rank in ranks}
    assert [sections.colour_of(rank, Facts("Synchronous", None, None, steps)) for rank in ranks] == colours
