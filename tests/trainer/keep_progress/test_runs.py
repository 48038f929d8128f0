"""Real scripts on two local pods, of which one is told to stop."""

import json
import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import runs
from tests.trainer.keep_progress.jobs import TORCHRUN, Job

pytestmark = pytest.mark.slow
INTERRUPTED = 130
THEN_EXPORTS = ["sh", "-c", f'{shlex.join(TORCHRUN)} "$@"; echo $? >>exported', "sh"]
# The script, its launcher, and its steps in the call that is stopped.
STOPPED = {
    "trainer": ("with_trainer calls=2 call=2", TORCHRUN, 24),
    "lightning": ("with_lightning", TORCHRUN, 18),
    "handler": ("plain_loop", THEN_EXPORTS, 12),
}


@pytest.mark.parametrize("name", STOPPED)
def test_stop_of_one_pod_loses_no_step(tmp_path, name):
    script, launcher, steps = STOPPED[name]
    job = Job(tmp_path / "stopped", f"{script} stop=3", launcher).run()
    job.assert_same_weights(Job(tmp_path / "control", script).run("--stall-timeout=100s"))
    assert job.steps(call=2 if name == "trainer" else 1) == list(range(1, steps + 1))
    assert (len(job.result["restarts"]), job.result["warnings"], job.result.get("health", [])) == (1, [], [])
    assert re.search(r"saved at step \d, and lost no step", job.describe())
    if name == "trainer":  # The first call has ended, and makes no further step from its last checkpoint.
        assert job.steps(call=1) == list(range(1, 13))
    assert not list(job.folder.glob("run/progress/*/*/*/checkpoint*")), "a success deletes Paceline's own saves"
    if name == "handler":
        assert (job.folder / "exported").read_text() == "0\n0\n"


def test_save_ends_although_the_stopped_pod_is_killed_after_its_part(tmp_path):
    job = Job(tmp_path, "with_trainer stop=3 outlives-peer").run()
    assert job.steps() == list(range(1, 13))


@pytest.mark.parametrize("script", ["with_trainer", "plain_loop"])
def test_interrupted_run_under_the_default_launcher_resumes_without_a_lost_step(tmp_path, script):
    job = Job(tmp_path, f"{script} stop=3", launcher=None).run(code=INTERRUPTED)
    assert "to resume, repeat the command with --resume run" in job.output
    assert len(job.steps()) < 12
    job.run("--resume", "run", run="resumed")
    assert job.steps() == list(range(1, 13))


def test_script_that_cannot_save_is_warned_of_and_stopped_at_once(tmp_path):
    job = Job(tmp_path, "plain_loop no-handler stop=3 pause=60", launcher=None).run(code=INTERRUPTED)
    assert job.steps() == [1, 2, 3]
    assert job.output.index("has no SIGTERM handler") < job.output.index("stopping without a save")


def test_ranks_that_miss_their_step_are_stopped_with_the_reason(tmp_path):
    job = Job(tmp_path, "with_trainer stop=3 pause=60", launcher=None, grace=8).run(code=INTERRUPTED)
    assert "stopping without a save, because not all ranks have finished their step within 4 s" in job.output
    assert not list(tmp_path.rglob("checkpoint-*"))


def test_script_without_a_seed_resumes_on_its_own_split(tmp_path):
    job = Job(tmp_path, "with_trainer unseeded stop=3").run()
    assert (job.steps(), job.result.get("health", [])) == (list(range(1, 13)), [])
    first_rank, second_rank = (set((tmp_path / f"drawn-{rank}").read_text().splitlines()) for rank in range(2))
    assert (len(first_rank), len(second_rank), first_rank == second_rank) == (1, 1, False)


def test_save_that_does_not_load_costs_no_restart_and_no_wrong_weight(tmp_path):
    job = Job(tmp_path / "stopped", "with_trainer forgets stop=3", policy={"backoffLimit": 1}).run()
    job.assert_same_weights(Job(tmp_path / "control", "with_trainer").run("--stall-timeout=100s"))
    assert "optimizer 1's step of parameter 0.0 was not restored" in json.dumps(job.result["health"])
    assert job.steps()[-12:] == list(range(1, 13))


def test_run_that_is_still_alive_cannot_be_resumed(tmp_path):
    job = Job(tmp_path, "plain_loop")
    (tmp_path / "slow").touch()
    with ThreadPoolExecutor() as pool:
        first = pool.submit(job.run)
        runs.eventually((tmp_path / "steps").exists)
        command = runs.command(Path("training.yaml"), Path("second"), "--resume", "run")
        second = subprocess.run(command, cwd=tmp_path, env=job.variables, capture_output=True, text=True)
        (tmp_path / "slow").unlink()
    assert (second.returncode, "is still running; stop it first" in second.stderr) == (2, True), second.stderr
    assert first.result().steps() == list(range(1, 13))
    assert job.result["progress"]["handles_sigterm"]
