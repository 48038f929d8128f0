"""`paceline check-resume` on real scripts."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.runs import environment, manifest, write
from tests.support.script_edits import edited
from tests.trainer.keep_progress.jobs import SCRIPTS, TORCHRUN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EXAMPLES = Path(__file__).parents[4] / "manifests/examples"
SCRIPT = """
import time, torch, paceline
torch.manual_seed(0)
data = torch.randn(40, 4)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9))
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
counter = {"steps": 0}
sampler = torch.Generator().manual_seed(paceline.rank())
registered = {"scheduler": scheduler, "counter": counter, "sampler": sampler}
registered.pop("FORGOTTEN", None)
paceline.state(**registered)
for step, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(data, 4, shuffle=True)), 1000):
    extra = data[torch.randint(40, (2,), generator=sampler)]
    optimizer.zero_grad()
    (model(torch.cat([x, extra])).pow(2).mean() * (1 + counter["steps"] / 10)).backward()
    optimizer.step()
    scheduler.step()
    counter["steps"] += 1
    paceline.report(rate=scheduler.get_last_lr()[0], time=time.time())
    if paceline.rank() == 0:
        torch.save(model.state_dict(), "newest.pt")
"""
SHORT_SCRIPT = """
import copy, torch, paceline
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
reference = copy.deepcopy(model)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
total = 0
for step, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.randn(40, 4), 4)), 12):
    optimizer.zero_grad()
    (model(x) - reference(x).detach() - 1).pow(2).mean().backward()
    optimizer.step()
    total += 1
    if step == 3 and paceline.rank() == 0 and not paceline.replaying():
        torch.save(model.state_dict(), "early.pt")
"""


def check(folder, *arguments, temporary=None):
    return subprocess.run(
        [sys.executable, "-P", "-m", "paceline.cli", "check-resume", *map(str, arguments)],
        cwd=folder,
        env=environment() | {"TMPDIR": str(temporary or folder)},
        capture_output=True,
        text=True,
    )


def test_exact_script_passes_and_keeps_its_checkpoints(tmp_path):
    real = tmp_path / "real" / "test"
    real.mkdir(parents=True)
    checkpoint = {"everySteps": 1, "to": str(real.parent), "resume": "Auto"}
    file = write(tmp_path, SCRIPT, manifest(["python", "train.py"], checkpoint=checkpoint))
    done = check(tmp_path, file, "--steps", 16)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines() == [
        "undisturbed twice: the same 16 steps",
        "worker-0 killed: exact; all resumed from step 9",
        "worker-1 killed: exact; all resumed from step 9",
        "all restarted: exact; all resumed from step 9",
        "The runs stopped after 16 steps; raise --steps to check the rest of the script, and to continue a finished run.",
        "Compared: weights, buffers, learning rates, registered state (counter, sampler, scheduler), reported values "
        "(rate), the tensors in files (newest.pt).",
        "Not compared, because undisturbed runs differ in them: reported values (time).",
        "All that was compared resumes exactly.",
    ]
    assert "writes its own output files each time" in done.stderr
    assert not list(real.iterdir())
    assert not list(tmp_path.glob("paceline-*"))
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("forgotten", "difference", "cure"),
    [
        ("scheduler", "learning rate is", "paceline.state(scheduler=scheduler)"),
        ("counter", "the weights differ", "such as a counter"),
        ("sampler", "trains on another batch", "paceline.state(sampler=sampler"),
    ],
    ids=["scheduler", "counter", "sampler"],
)
@pytest.mark.sweep_except("counter")
def test_unregistered_state_is_found_with_a_fix(tmp_path, forgotten, difference, cure):
    (tmp_path / "train.py").write_text(edited(SCRIPT, {"FORGOTTEN": forgotten}))
    done = check(tmp_path, "train.py", "--steps", 16)
    assert done.returncode == 1, done.stdout + done.stderr
    assert done.stdout.count(difference) == 3, done.stdout
    assert done.stdout.count(cure) == 3, done.stdout


@pytest.mark.parametrize(
    ("right", "wrong", "expected"),
    [
        ("", "", "worker-0 killed late: exact; it was replaced alone"),
        (" and not paceline.replaying()", "", "killed late: the file early.pt holds other tensors"),
        ("total = 0", "total = 0; reference = copy.deepcopy(model)", "copy of the starting model before"),
        ("total += 1", "total += 1; paceline.report(total=total)", "reports total=1.0 instead of 8.0"),
    ],
    ids=["cured", "file", "copy", "report"],
)
def test_results_besides_the_weights_are_checked(tmp_path, right, wrong, expected):
    (tmp_path / "train.py").write_text(edited(SHORT_SCRIPT, {right: wrong}))
    done = check(tmp_path, "train.py")
    assert done.returncode == (right != wrong), done.stdout + done.stderr
    assert expected in done.stdout
    assert "finished run continued: exact" in done.stdout


def test_unseeded_script_is_reported_as_nondeterministic(tmp_path):
    (tmp_path / "train.py").write_text(edited(SCRIPT, {"torch.manual_seed(0)": "torch.seed()"}))
    done = check(tmp_path, "train.py", "--steps", 10, "--workers", 1)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "The script is not deterministic" in done.stdout


def test_failing_script_shows_its_error(tmp_path):
    (tmp_path / "train.py").write_text("import paceline\npaceline.steps([1], 5)")
    done = check(tmp_path, "train.py", "--workers", 1)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "undisturbed: the run failed: worker-0: UsageError: paceline.steps() takes the result of" in done.stdout


def test_plain_ddp_script_is_rejected(tmp_path):
    ddp = "torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))"
    (tmp_path / "train.py").write_text(f"import torch\ntorch.distributed.init_process_group('gloo')\n{ddp}")
    done = check(tmp_path, "train.py", "--workers", 1)
    assert done.returncode == 2, done.stdout + done.stderr
    assert "add --keep-progress" in done.stderr


def test_unsavable_state_is_named(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + "    counter['model'] = model\n")
    done = check(tmp_path, "train.py", "--steps", 10, "--workers", 1)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "a Sequential cannot be saved" in done.stdout


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "name", ["digits", "digits-allreduce", "digits-checkpoint", "language", "lora", "word-vectors"]
)
def test_examples_resume_exactly(tmp_path, name):
    done = check(tmp_path, EXAMPLES / f"{name}.yaml", "--steps", 60 if name.startswith("digits") else 10)
    assert done.returncode == 0, done.stdout + done.stderr


HOOKED = """
import torch, paceline
from paceline.integrations.accelerate import Accelerator
torch.manual_seed(0)
accelerator, model, total = Accelerator(cpu=True), torch.nn.Linear(4, 1), torch.zeros(())
accelerator.register_save_state_pre_hook(lambda _, __, folder: torch.save(total, f"{folder}/total.pt"))
loader = torch.utils.data.DataLoader(torch.randn(40, 4), 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
for _, x in paceline.steps(loader, 12):
    optimizer.zero_grad()
    accelerator.backward(model(x).sum())
    optimizer.step()
    total += 1
print("total", int(total))
"""


def test_state_that_only_a_save_hook_keeps_is_found(tmp_path):
    (tmp_path / "train.py").write_text(HOOKED)
    done = check(tmp_path, "train.py")
    assert done.returncode == 1, done.stdout + done.stderr
    assert "all restarted: worker-0 does not print its last line, 'total 12'" in done.stdout


def check_kept(folder, script, *options):
    shutil.copytree(SCRIPTS, folder / "job")
    before = sorted(os.listdir(folder / "job"))
    done = check(folder / "job", "--keep-progress", *options, "--", *TORCHRUN, *script.split(), temporary=folder)
    assert sorted(set(os.listdir(folder / "job")) - {"__pycache__"}) == sorted(set(before) - {"__pycache__"})
    return done


@pytest.mark.parametrize(
    ("script", "options", "expected"),
    [
        ("plain_loop.py", [], "the tensors in 1 of its files"),
        ("with_trainer.py unseeded", ["--workers=2"], "stopped after step 6 and resumed: exact"),
        ("with_trainer.py steps=1000", ["--steps=10"], "The runs stopped after 10 steps"),
        ("with_lightning.py", [], "no step was repeated"),
    ],
    ids=["handler", "trainer", "long", "lightning"],
)
def test_command_that_keeps_its_progress_passes(tmp_path, script, options, expected):
    done = check_kept(tmp_path, script, *options)
    assert (done.returncode, expected in done.stdout) == (0, True), done.stdout + done.stderr


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("plain_loop.py no-handler", "has no SIGTERM handler"),
        ("plain_loop.py forgets", "after step 7, the weights differ"),
        ("with_trainer.py forgets", "was not restored"),
    ],
    ids=["no handler", "forgotten optimizer", "failed load"],
)
def test_command_that_loses_its_progress_fails(tmp_path, script, expected):
    done = check_kept(tmp_path, script)
    assert (done.returncode, expected in done.stdout) == (1, True), done.stdout + done.stderr
