"""A stop lets a script's own save end, in a pod and in a local run."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest
import torch

from paceline.base import running_saves
from paceline_core.lifecycle.in_place import Order, OrderAction
from tests.operator.builders import a_spec
from tests.support.observed_jobs import TORCHRUN
from tests.support.runs import LONGEST_SECONDS, environment, eventually, manifest
from tests.trainer.launch.test_restart_in_place import KILLED, TERMINATED, report_with, send, start  # noqa: F401

# It gets a signal in the middle of the first of two files, and prints what happens.
GUARDED = """
import faulthandler, os, signal, sys, time
from paceline.base.running_saves import SaveGuard
steps = 1
guard = SaveGuard(lambda: steps)
{setup}
with guard.saving(is_alone=False), guard.saving(is_alone=True):
    {during}
    print("first", flush=True)
{between}
with guard.saving(is_alone=True):
    time.sleep(1.2)
    print("second", flush=True)
{after}
"""
SIGTERM = "os.kill(os.getpid(), signal.SIGTERM)"
USUAL = {"setup": "", "during": SIGTERM, "between": "", "after": "time.sleep(600)"}
SIGNALS = {
    "no handler": ({}, "first second", -signal.SIGTERM),
    "next step": ({"between": "steps = 2", "after": "print('too late')"}, "first second", -signal.SIGTERM),
    "before the training": ({"setup": "steps = 0"}, "first", -signal.SIGTERM),
    "handler that exits": ({"setup": "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))"}, "first", 7),
    "native handler": (
        {"setup": "faulthandler.register(signal.SIGTERM)", "during": "pass", "after": SIGTERM},
        "first second",
        0,
    ),
}


@pytest.mark.parametrize("name", SIGNALS)
def test_signal_has_its_usual_effect_after_the_save(tmp_path, name):
    parts, printed, code = SIGNALS[name]
    variables = os.environ | {running_saves.VARIABLE: f"{tmp_path}/"}
    command = [sys.executable, "-c", GUARDED.format(**USUAL | parts)]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=LONGEST_SECONDS)
    assert (done.stdout.split(), done.returncode) == (printed.split(), code), done.stderr


# Rank 0 overwrites a checkpoint of two files. The first takes until the file `finish` exists.
SAVES = """
import os, pathlib, sys, threading, time
import torch, torch.distributed as dist

class Slow:
    def __reduce__(self):
        pathlib.Path("saving").touch()
        while not os.path.exists("finish"):
            time.sleep(0.02)
        return set, ()

def save():
    torch.save([model.state_dict(), Slow()], "model.pt")
    if "thread" not in sys.argv:
        torch.save(optimizer.state_dict(), "optimizer.pt")

if "alone" not in sys.argv:
    dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
torch.multiprocessing.set_start_method("fork")
batches = iter(torch.utils.data.DataLoader(torch.ones(100, 4), num_workers=1))
for _ in range(3):
    model(next(batches)).sum().backward()
    optimizer.step()
if "agreed" in sys.argv:
    from paceline.keep_progress.stop_folder import StopFolder, StopSettings, StopStage
    folder = StopFolder(StopSettings.from_environment(os.environ).folder)
    folder.set_stage(StopStage.SAVING)
    Slow().__reduce__()  # A framework does more than to write.
    save()
    folder.set_stage(StopStage.SAVED)
elif "thread" in sys.argv:
    threading.Thread(target=save).start()
elif "alone" in sys.argv or dist.get_rank() == 0:
    save()
else:
    os.symlink(f"/proc/{os.getpid()}", "peer")
time.sleep(600)
"""
SECONDS_TO_STOP = 1.5  # Several ticks of a supervisor, in which it would have ended the save.


def finish_save(folder):
    time.sleep(SECONDS_TO_STOP)  # No condition shows that a signal is being held back.
    (folder / "finish").touch()


def assert_saved(folder, names=("model.pt", "optimizer.pt")):
    assert all(torch.load(folder / name, weights_only=False) for name in names)


@pytest.mark.slow
@pytest.mark.sweep_except("torchrun", "default launcher")
@pytest.mark.parametrize("way", ["torchrun", "torchrun keeping progress", "crash behind torchrun", "default launcher"])
def test_local_run_lets_a_save_end(tmp_path, way):
    (tmp_path / "train.py").write_text(SAVES)
    (tmp_path / "job.yaml").write_text(json.dumps(manifest([sys.executable, "train.py"], "AllReduce", workers=2)))
    job = ["job.yaml"] if way == "default launcher" else ["--", *TORCHRUN, "train.py"]
    options = ["--keep-progress"] if "keeping" in way else []
    command = [sys.executable, "-m", "paceline.cli", "run", "--run-dir=run", *options, *job]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=tmp_path, env=environment() | {"GLOO_SOCKET_IFNAME": "lo"}, **pipes) as run:
        try:
            eventually(lambda: (tmp_path / "saving").exists() and (tmp_path / "peer").exists())
            if "crash" in way:
                os.kill(int((tmp_path / "peer").readlink().name), signal.SIGKILL)
            else:
                run.send_signal(signal.SIGINT)
            finish_save(tmp_path)
            output, _ = run.communicate(timeout=LONGEST_SECONDS)
        finally:
            run.kill()
    assert run.returncode == (1 if "crash" in way else 130), output
    assert_saved(tmp_path)


def saving_pod(start, tmp_path, word, grace=600):  # noqa: F811
    """Return the link to a pod whose script saves, and which has been told that a peer is gone."""
    (tmp_path / "train.py").write_text(SAVES)
    spec = a_spec(1, strategy="AllReduce", runPolicy={"keepProgress": word == "agreed"})
    spec["workers"]["launcher"] = "Command"
    variables = {"PACELINE_SPEC": json.dumps(spec), "PACELINE_GRACE": str(grace)}
    pod = start(f"exec {sys.executable} train.py alone {word}", **variables)
    link = pod.linked()
    pod.wait_for("saving")
    send(link, Order(action=OrderAction.STOP, attempt=0, grace=0.1, has_lost_peer=True))
    return link


@pytest.mark.slow
@pytest.mark.sweep_except("plain")
@pytest.mark.parametrize("word", ["plain", "thread", "agreed"])
def test_pod_lets_a_save_end_that_does_not_need_the_lost_peer(start, tmp_path, word):  # noqa: F811
    link = saving_pod(start, tmp_path, word)
    assert report_with(link, lambda report: report.is_saving or report.exit).exit is None
    finish_save(tmp_path)
    ended = report_with(link, lambda report: report.exit)
    assert (ended.exit.code, ended.is_saving) == (TERMINATED, False)
    assert_saved(tmp_path, ["model.pt"] if word == "thread" else ["model.pt", "optimizer.pt"])


@pytest.mark.slow
def test_pod_kills_a_save_at_the_end_of_its_grace_period(start, tmp_path):  # noqa: F811
    link = saving_pod(start, tmp_path, "plain", grace=1)
    assert report_with(link, lambda report: report.exit).exit.code == KILLED
