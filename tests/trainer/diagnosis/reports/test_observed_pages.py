"""The report and the live page of an observed job."""

import pytest

from paceline.base.manifest.scripts import program_of
from paceline.cli import report_command, web
from paceline.diagnosis.observe.analysis import JobAnalysis
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.reports.sources.run_folders import ObservedRun
from tests.support.observed_jobs import write_ranks
from tests.support.trainer.report import Reader

OBSERVER = "a" * 8
OF_PACELINE_RUN = ("paceline.report", "ejected", "Staleness", "strategy", "server", "manifest", "kubectl", "AllReduce")
OF_SEVERAL_WORKERS = ("Stragglers", "Gradient latency", "arrived last", "faster workers")


def pages(folder, size, program=""):
    """Return the text of the live page and of the report."""
    write_ranks(folder, OBSERVER, range(size), size)
    analysis = JobAnalysis(Settings(str(folder), OBSERVER, "job", 300, program=program))
    analysis.poll(0.0)
    live = web._render(ObservedRun.of(folder)).text
    analysis.finish(0)
    report, _ = report_command.page(ObservedRun.of(folder))
    return [Reader(page[page.index("<main>") : page.index("</main>")]).words for page in (live, report)]


@pytest.mark.parametrize(("size", "program", "title"), [(1, "trl.sft", "trl.sft"), (2, "", "job")])
def test_pages_name_the_program_and_show_only_what_applies(tmp_path, size, program, title):
    for page in pages(tmp_path, size, program):
        assert page.startswith(f"{title} observed, {size} worker")
        assert [text for text in OF_PACELINE_RUN if text in page] == []
        assert "No loss was measured or reported." in page
        assert {text in page for text in OF_SEVERAL_WORKERS} == {size > 1}


@pytest.mark.parametrize(
    ("command", "program"),
    [
        ("uv run src/train.py -m secret", "train.py"),
        ("torchrun --nproc-per-node 2 -m trl.scripts.sft config.py", "trl.scripts.sft"),
        ("python3 -m torch.distributed.run train.py", "train.py"),
        ("/bin/rl_zoo3 train -m secret --config=a/secret.py", "rl_zoo3"),
        ("python -c secret", "python"),
    ],
)
def test_program_is_named_without_its_arguments(command, program):
    assert program_of(command.split()) == program
