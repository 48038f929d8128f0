"""Real scripts go through two restarts. Each step is the script's own or is called unknown, under every launcher."""

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
import torch

from paceline.cli import report_command
from paceline.diagnosis.reports import steps_csv
from paceline.diagnosis.reports.sources import run_folders
from paceline.diagnosis.reports.story import run_story, story_text
from tests.support import observed_jobs, runs
from tests.support import resuming_scripts as scripts
from tests.support.resuming_scripts import LAST_STEP, unseeded, with_scheduler, with_unseen_saves, without_resume
from tests.support.script_edits import edited
from tests.support.trainer.report import Reader

pytestmark = pytest.mark.slow
# The origin, the first step and the repeated steps of the second start and of the third.
RESUMES = [("Resumed", 10, 3), ("Resumed", 20, 7)]
STARTS_OVER = [("StartedOver", 0, 13), ("StartedOver", 0, 27)]
UNKNOWN = [("Unknown", 0, None)] * 2
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--max-restarts=2"]
# The last start sleeps before it imports torch. The function's name must stay text in the report.
SLOW_START = """import os, time
def prepare():
    time.sleep(2 if os.path.exists("steps") and "\\n1 " in open("steps").read() else 0)
prepare.__code__ = prepare.__code__.replace(co_name="<i>prepare")
prepare()
"""
SLOW_LINE = "train.py:3 in <i>prepare"


class Case(NamedTuple):
    script: str
    starts: list
    launcher: str = "Paceline"
    warning: str = ""  # A part of the last start's only warning.
    total: int | None = None
    workers: int = 1


CASES = {
    "Trainer": Case(scripts.TRAINER, RESUMES, total=LAST_STEP),
    "Trainer without a resume": Case(
        edited(scripts.TRAINER, {'resume_from_checkpoint=os.path.isdir("out/checkpoint-10")': ""}),
        STARTS_OVER,
        warning="It did not load its save of step 20; to resume, save to a disk that survives a restart, and set "
        "runPolicy.keepProgress, or call trainer.train(resume_from_checkpoint=True)",
        total=LAST_STEP,
    ),
    "Lightning": Case(scripts.LIGHTNING, RESUMES, total=LAST_STEP),
    "FSDP2 with DCP": Case(scripts.FSDP2, RESUMES, workers=2),
    "DDP with DCP": Case(scripts.DDP_WITH_DCP, RESUMES),
    "GradScaler that skips steps": Case(scripts.SCALER, RESUMES),
    "GradScaler with unseen saves": Case(with_unseen_saves(scripts.SCALER), UNKNOWN),
    "two optimizers": Case(SLOW_START + scripts.TWO_OPTIMIZERS, RESUMES),
    "SGD without a scheduler": Case(SLOW_START + scripts.SGD, RESUMES, "Command"),
    "SGD without a resume": Case(without_resume(scripts.SGD), STARTS_OVER, warning="at step 0, and lost 27 steps ("),
    "SGD with unseen saves": Case(with_unseen_saves(scripts.SGD), UNKNOWN),
    "only the optimizer's counter": Case(with_unseen_saves(scripts.LOOP), RESUMES, "observe"),
    "only the scheduler's counter": Case(with_unseen_saves(with_scheduler(scripts.SGD, scripts.WARM_UP)), RESUMES),
    "resume by epoch": Case(scripts.BY_EPOCH, RESUMES),
    "resume by epoch with unseen saves": Case(with_unseen_saves(scripts.BY_EPOCH), UNKNOWN),
    "fine-tuning from another run": Case(scripts.FINE_TUNING, RESUMES, "torchrun"),
    "fine-tuning without a resume": Case(without_resume(scripts.FINE_TUNING), STARTS_OVER, warning="lost 27 steps"),
    "random weights without a resume": Case(
        unseeded(without_resume(scripts.LOOP)), STARTS_OVER, "Command", "load the newest checkpoint"
    ),
    "dropout": Case(scripts.LOADER, RESUMES),
    "random augmentation": Case(scripts.AUGMENTED, RESUMES),
    "the first epoch's order again": Case(scripts.SHUFFLED_EPOCHS, RESUMES),
    "weights in a lower precision": Case(scripts.HALF_PRECISION, RESUMES),
    "first weights again": Case(scripts.FIRST_WEIGHTS, RESUMES, warning="weights are those with which the training"),
    "one layer lost": Case(scripts.ONE_LAYER_LOST, RESUMES, warning="its weights are not the saved ones"),
    "data again": Case(scripts.DATA_AGAIN, RESUMES, "Command", warning="its data begins again"),
    "schedule again": Case(scripts.SCHEDULE_AGAIN, RESUMES, warning="its first learning rate is 0.01 instead of"),
    "weights without the optimizer": Case(
        scripts.WEIGHTS_ONLY, RESUMES, warning="restored the weights of step 20, but not its optimizer's state"
    ),
}


def train(folder, case):
    """Run a script to its end, and return the output. With `torchrun` and `observe`, the command restarts it."""
    network = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
    torch.save({"model": network.state_dict(), "step": 1000}, folder / "other-run.pt")
    environment = runs.environment() | ({"OWN_STORE": "1"} if case.launcher in ("torchrun", "observe") else {})
    command = [*TORCHRUN, "train.py"] if "OWN_STORE" in environment else [sys.executable, "train.py"]
    document = runs.command_manifest(command, case.workers)
    if case.launcher == "Paceline":
        document = runs.manifest(command, "AllReduce", case.workers)
    document["spec"]["runPolicy"]["backoffLimit"] = 2
    file = runs.write(folder, case.script, document)
    if case.launcher == "observe":
        return "".join(observed_jobs.observe(folder, *command, env=environment))
    options = {"cwd": folder, "env": environment, "text": True, "timeout": runs.LONGEST_SECONDS}
    done = subprocess.run(runs.command(file, folder / "run"), capture_output=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


# A fork has imported safetensors, with which a script could have loaded its weights unseen.
MARKS = {"random weights without a resume": pytest.mark.real_start}


@pytest.mark.parametrize(
    "case", [pytest.param(case, id=name, marks=MARKS.get(name, ())) for name, case in CASES.items()]
)
def test_steps_are_the_scripts_own_or_unknown(tmp_path, case):
    output = train(tmp_path, case)
    run = run_folders.at(str(tmp_path / "run"))
    result = run.result()
    story = run_story.read(run.folder, "test", result)
    own = [tuple(map(int, line.split())) for line in Path(tmp_path, "steps").read_text().splitlines()]
    last_start = [step for start, step in own if start == 2]
    is_known = case.starts is not UNKNOWN

    starts = [(each.origin, each.first_step, each.repeated_steps) for each in story.ledger.starts]
    assert starts == [("New", 0, None), *case.starts]
    assert result.goodput.repeated_steps == (len(own) - LAST_STEP if is_known else 0)
    assert result.goodput.may_repeat_more == (not is_known)
    assert ("rework" in result.goodput.lost) == is_known

    logged = [int(row["step"]) for row in steps_csv.rows(run.folder) if row["worker"] == "0"]
    shown = [step if is_known else step - last_start[0] + 1 for step in last_start]
    assert set(logged) <= set(shown)  # A skipped step has no row.
    assert (logged[-1], result.workers[0].step, result.workers[0].total_steps) == (shown[-1], shown[-1], case.total)
    assert [case.warning in each.message for each in result.health] == [True] * bool(case.warning)
    assert ("started over" in output) == (case.starts is STARTS_OVER)

    described = " ".join(story_text.lines(story, 200))
    page = Reader(report_command.page(run)[0]).words
    assert ("from an unknown step" in described, "updates in this attempt" in page) == (not is_known, not is_known)
    if case.launcher in ("Paceline", "Command"):
        assert [sum(cost.parts.values()) for cost in story.costs] == pytest.approx(
            [cost.seconds for cost in story.costs], abs=0.01
        )
        assert {part for cost in story.costs for part in cost.parts}.isdisjoint(("backoff", "waiting_for_pod"))
    if case.script.startswith(SLOW_START):
        seconds = {each.location: each.seconds for each in story.ledger.latest.slow_lines}
        assert 1.5 < seconds[SLOW_LINE] < story.costs[1].parts["script_start"]
        assert (SLOW_LINE in described, SLOW_LINE in page) == (bool(story.costs[1].slow_lines),) * 2
    if case.launcher in ("Command", "observe"):
        assert f"after step {scripts.FAILS_AFTER[1]}" in story.costs[1].incident.message
