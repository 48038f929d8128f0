"""`paceline run -- COMMAND` with real processes: the command runs as it would alone, and is measured."""

import json
import re
import signal
import subprocess
import sys
import venv
from pathlib import Path

import psutil
import pytest
import torch

from paceline_core.diagnosis.script_progress import CONTINUES_RUN
from paceline_core.failures import launcher_hints
from tests.support.observed_jobs import TRAINING, result
from tests.support.runs import LONGEST_SECONDS, environment, eventually

pytestmark = pytest.mark.slow
# Two ranks for each pod, from one import of torch. This launcher has no handler for SIGTERM.
TWO_RANKS = """
def main(index):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    number, size = 2 * int(os.environ["PET_NODE_RANK"]) + index, 2 * int(os.environ["PET_NNODES"])
    dist.init_process_group("gloo", rank=number, world_size=size)
    rank(number)
    dist.destroy_process_group()
import torch._dynamo
torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
"""


def start(folder, *words, options=()):
    command = [sys.executable, "-m", "paceline.cli", "run", "--run-dir=run", *options, "--", *words]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(command, cwd=folder, env=environment(), **pipes)


def run(folder, *words, options=(), code=0):
    with start(folder, *words, options=options) as process:
        output, _ = process.communicate(timeout=LONGEST_SECONDS)
    assert process.returncode == code, output
    return output


def script(folder, text, launcher=TWO_RANKS):
    (folder / "train.py").write_text(TRAINING + text + launcher)
    return sys.executable, "train.py"


def paceline(folder, *words):
    command = [sys.executable, "-m", "paceline.cli", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


SLOW_RANK = """
def log_metrics(step):
    time.sleep(0.15 * (dist.get_rank() == 3))
def pause():
    open(f"paused-{dist.get_rank()}", "w").close()
    while not os.path.exists("continue"):
        time.sleep(0.5)
def rank(number):
    train(32, log_metrics)
    pause()
"""


def test_ranks_of_two_pods_are_measured_although_the_command_replaces_pythonpath(tmp_path):
    script(tmp_path, SLOW_RANK)
    with start(tmp_path, "sh", "-c", f"PYTHONPATH=. {sys.executable} train.py", options=["--workers=2"]) as process:
        try:
            eventually(lambda: len(list(tmp_path.glob("paused-*"))) == 4 or process.poll() is not None)
            eventually(lambda: re.search("(?s)^workers 0-3.* in pause", paceline(tmp_path, "stacks", "run").stdout))
            assert "4 processes" in paceline(tmp_path, "trace", "run").stdout
        finally:
            (tmp_path / "continue").touch()
        output, _ = process.communicate()
    assert process.returncode == 0, output
    outcome = result(tmp_path)
    assert [(worker["pod"], worker["step"]) for worker in outcome["workers"]] == [(0, 32), (0, 32), (1, 32), (1, 32)]
    finding = outcome["findings"][0]
    assert (finding["workers"], finding["location"]["function"]) == ([3], "log_metrics")
    assert outcome["warnings"] == []
    assert paceline(tmp_path, "report", "run").returncode == 0
    assert "worker-3" in (tmp_path / "run/report.html").read_text()


# A plain import would have the ranks forked with the library, and so without the hook for its import.
MODEL_OF_A_RANK = """
import importlib, os, sys, torch
from torch.nn.parallel import DistributedDataParallel
library = importlib.import_module(sys.argv[1])

class Model(torch.nn.Linear):
    def forward(self, x):
        return {{"loss": super().forward(x).square().mean()}}

torch.manual_seed(int(os.environ["RANK"]))
model = Model(4, 1)
{}
torch.save(model.state_dict(), "weights-" + os.environ["RANK"])
"""
WITHOUT_USE_CPU = {
    "transformers": """
args = library.TrainingArguments("out", max_steps=2, save_strategy="no", report_to=[], disable_tqdm=True)
library.Trainer(model, args, train_dataset=[{"x": row} for row in torch.randn(32, 4)]).train()
""",
    "accelerate": """
wrapped, optimizer = library.Accelerator().prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
wrapped(torch.randn(4))["loss"].backward()
optimizer.step()
""",
}


@pytest.mark.parametrize("library", WITHOUT_USE_CPU)
def test_ranks_without_use_cpu_train_one_model(tmp_path, monkeypatch, library):
    (tmp_path / "train.py").write_text(MODEL_OF_A_RANK.format(WITHOUT_USE_CPU[library]))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    run(tmp_path, *TORCHRUN, "train.py", library)
    torch.testing.assert_close(*(torch.load(tmp_path / f"weights-{rank}") for rank in range(2)), rtol=0, atol=0)


DIES_ONCE = """
def rank(number):
    restarts = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    join(number, 2, f"store-{restarts}")
    train(7 if restarts else 3)
    if number == 1 and restarts:
        raise KeyError("label")
    if number == 1:
        os.kill(os.getpid(), 9)
    dist.barrier()
rank(int(os.environ["RANK"]))
"""
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2")


def test_failure_after_the_launchers_own_restart_names_the_rank_and_its_error(tmp_path):
    words = script(tmp_path, DIES_ONCE, launcher="")
    output = run(tmp_path, *TORCHRUN, "--max-restarts=1", "--no-python", *words, code=1)
    outcome = result(tmp_path)
    explanation = outcome["explanation"]
    assert (explanation["cause"], explanation["workers"], explanation["step"]) == ("exception", [1], 7), output
    assert explanation["message"].startswith("worker-1 failed with KeyError (at train.py:")
    assert explanation["message"].endswith(": 'label'")
    assert 'raise KeyError("label")' in outcome["error"]["traceback"]
    assert outcome["restarts"] == []


SAVES = """
import signal
def rank(number):
    stops = []
    signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
    train(3)
    attempt = "second" if os.path.exists("killed") else "first"
    with open(f"{attempt}-{number}.tmp", "w") as file:
        file.write(str(os.getpid()))
    os.rename(f"{attempt}-{number}.tmp", f"{attempt}-{number}")
    while not stops:
        time.sleep(0.05)
    time.sleep(1)
    print(f"rank {number} has saved after {len(stops)} signal", flush=True)
"""


def test_restart_leaves_no_rank_behind_and_sigterm_reaches_each_once(tmp_path):
    script(tmp_path, SAVES)

    def ranks(attempt):
        eventually(lambda: all((tmp_path / f"{attempt}-{rank}").exists() for rank in range(2)))
        return [psutil.Process(int((tmp_path / f"{attempt}-{rank}").read_text())) for rank in range(2)]

    with start(tmp_path, "sh", "-c", f"setsid {sys.executable} train.py | cat; touch went-on") as process:
        try:
            first = ranks("first")
            (tmp_path / "killed").touch()
            first[0].parent().parent().kill()  # This is the shell.
            second = ranks("second")
            assert not any(rank.is_running() for rank in first)
        finally:
            process.send_signal(signal.SIGTERM)
        output, _ = process.communicate()
    assert process.returncode == 130, output
    assert all(f"rank {rank} has saved after 1 signal" in output for rank in range(2)), output
    assert not any(rank.is_running() for rank in second)
    assert not (tmp_path / "went-on").exists()
    assert len(result(tmp_path)["restarts"]) == 1


def test_command_has_kubeflows_variables_and_needs_no_rank(tmp_path):
    show = """
import json, os, sys
assert sys.argv[1] == os.environ["PACELINE_HOSTFILE"]
json.dump(os.environ | {"hosts": open(sys.argv[1]).read()}, open("pod-" + os.environ["RANK"], "w"))
"""
    output = run(tmp_path, "env", sys.executable, "-c", show, "$(PACELINE_HOSTFILE)", options=["--workers=2"])
    first, second = (json.loads((tmp_path / f"pod-{pod}").read_text()) for pod in range(2))
    expected = {"RANK": "1", "PET_NODE_RANK": "1", "WORLD_SIZE": "2", "PET_NNODES": "2", "PET_NPROC_PER_NODE": "1"}
    assert second.items() >= (expected | {"PET_MASTER_PORT": first["MASTER_PORT"]}).items()
    assert [line.partition("-worker-")[2] for line in second["hosts"].splitlines()] == ["0 slots=1", "1 slots=1"]
    assert not {"LOCAL_RANK", "PACELINE_ROLE"} & second.keys()
    assert output.count("paceline warning") == 1
    outcome = result(tmp_path)
    assert (outcome["result"], outcome["warnings"], outcome["workers"]) == ("Succeeded", [launcher_hints.NO_RANK], [])


def test_python_without_the_hooks_trains_with_one_warning(tmp_path):
    waits = "import os, time, torch\nwhile not os.path.exists('warned'): time.sleep(0.1)"
    with start(tmp_path, sys.executable, "-I", "-c", waits) as process:
        try:
            assert any(launcher_hints.NO_HOOKS in line for line in process.stdout)
        finally:
            (tmp_path / "warned").touch()
        assert "paceline warning" not in process.stdout.read()
    assert (process.returncode, result(tmp_path)["warnings"]) == (0, [launcher_hints.NO_HOOKS])


def test_another_python_without_paceline_is_measured(tmp_path):
    venv.create(tmp_path / "other", symlinks=True)
    (packages,) = tmp_path.glob("other/lib/*/site-packages")
    (packages / "torch.pth").write_text(str(Path(torch.__file__).parents[1]))  # Python skips the .pth files in there.
    python = tmp_path / "other/bin/python"
    assert subprocess.run([python, "-c", "import paceline"], capture_output=True).returncode
    script(tmp_path, "train(4)", launcher="")
    run(tmp_path, python, "train.py")
    assert (result(tmp_path)["version"], result(tmp_path)["warnings"]) == (4, [])


def test_command_outlives_its_coordinator(tmp_path):
    waits = "touch started; until [ -e continue ]; do sleep 0.1; done"
    with start(tmp_path, "sh", "-c", waits) as process:
        try:
            eventually((tmp_path / "started").exists)
            children = psutil.Process(process.pid).children()
            (coordinator,) = (each for each in children if "paceline.server" in each.cmdline())
            coordinator.kill()
            assert any("continues without being measured" in line for line in process.stdout)
        finally:
            (tmp_path / "continue").touch()
        process.communicate()
    assert (process.returncode, result(tmp_path)["restarts"]) == (0, [])


def test_distribute_is_refused_with_the_name_of_the_field(tmp_path):
    run(tmp_path, sys.executable, "-c", "import paceline; paceline.distribute(None, None)", code=1)
    error = result(tmp_path)["error"]
    assert error["message"].startswith("UsageError: paceline.distribute() does not work with spec.workers.launcher")


@pytest.mark.parametrize(
    ("error", "is_hinted"), [("world_size(1) cannot be less than nproc(2)", True), ("1 of 2 files is missing", False)]
)
def test_launcher_that_refuses_the_world_size_gets_a_hint(tmp_path, error, is_hinted):
    output = run(tmp_path, sys.executable, "-c", f"raise ValueError({error!r})", code=1)
    assert ("Paceline has set WORLD_SIZE=1" in output) == is_hinted, output


def test_folder_on_path_that_cannot_be_searched_is_skipped(tmp_path, monkeypatch):
    # A name that is too long fails for root too, unlike a folder without permissions.
    monkeypatch.setenv("PATH", "/" + "x" * 300, prepend=":")
    run(tmp_path, "true")
    assert "there is no program 'pyhton'" in run(tmp_path, "pyhton", code=2)


def test_training_that_should_resume_another_warns_if_it_starts_over(tmp_path):
    words = script(tmp_path, "train()", launcher="")
    run(
        tmp_path, "env", f"{CONTINUES_RUN}=1", *words
    )  # A pod sets it once it has restored an earlier training's files.
    assert "this training should resume an earlier one" in json.dumps(result(tmp_path)["health"])
