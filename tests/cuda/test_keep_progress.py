"""With `keepProgress`, a script on two GPUs loses no step when one of its pods is stopped."""

import pytest

from tests.cuda.jobs import visible_gpus
from tests.trainer.keep_progress.jobs import Job

# Each script, and its steps.
SCRIPTS = {"ddp": ("with_trainer", 12), "fsdp2": ("with_trainer fsdp", 12), "lightning": ("with_lightning", 18)}


@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.sweep_except("fsdp2")
def test_stop_loses_no_step_and_changes_no_weight(tmp_path, name):
    script, steps = SCRIPTS[name]
    gpus = {"CUDA_VISIBLE_DEVICES": ",".join(visible_gpus(2)), "CUDA_MOCK_LAG_US": "300"}
    job = Job(tmp_path / "stopped", f"{script} stop=3", variables=gpus).run()
    assert "paceline: saved step" in job.output
    assert job.steps() == list(range(1, steps + 1))
    job.assert_same_weights(Job(tmp_path / "control", script, variables=gpus).run("--stall-timeout=100s"))


@pytest.mark.sweep
@pytest.mark.parametrize("name", SCRIPTS)
def test_extra_saves_change_no_weight(tmp_path, name):
    script, _ = SCRIPTS[name]
    gpus = {"CUDA_VISIBLE_DEVICES": ",".join(visible_gpus(2)), "CUDA_MOCK_LAG_US": "300"}
    policy = {"keepProgress": True, "extraSaveSeconds": 0.001}
    job = Job(tmp_path / "saved", f"{script} crash=9", variables=gpus, policy=policy).run()
    assert (job.result["progress"]["first_step"] > 0, job.result.get("health", [])) == (True, []), job.output
    job.assert_same_weights(Job(tmp_path / "control", script, variables=gpus).run("--stall-timeout=100s"))
