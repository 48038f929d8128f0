"""The README's job and the examples train on any number of GPUs, and ranks that NCCL refuses are told why."""

import re
from pathlib import Path

import pytest
import yaml

from tests.cuda.jobs import OBSERVE, RUN, SWEEP_ON_MOCK, TORCHRUN, free_port, require_gpus, start

EXAMPLES = Path(__file__).parents[2] / "manifests/examples"
TRAINER = EXAMPLES / "trainer/train.py"
SMALL_MODEL = ["--steps=12", "--width=32", "--layers=1", "--text-bytes=50000"]
# The arguments that shorten each example. The others differ only in their strategy, or download a model.
ARGUMENTS = {
    "command": [],
    "digits": ["--epochs=2"],
    "digits-allreduce": ["--epochs=2"],
    "fsdp": ["--steps=50"],
    "gpu-allreduce": SMALL_MODEL,
    "gpu-local-steps": SMALL_MODEL,
    "gpu-parameter-server": SMALL_MODEL,
    "word-vectors": ["--steps=20"],
}
COMMAND_EDITS = {"--slow-rank 3": "--steps 40", "PYTHONPATH=. ": ""}  # The mock is on the path.
ON_ONE_NODE = ["--nproc-per-node=2", "--master-addr=127.0.0.1"]
# Commands that start two ranks on one GPU of one host.
REFUSED = {
    "observe": lambda: [*OBSERVE, *TORCHRUN, *ON_ONE_NODE, f"--master-port={free_port()}", str(TRAINER)],
    "command": lambda: [*RUN, "--workers=1", "--", *TORCHRUN, *ON_ONE_NODE, str(TRAINER)],
    "script": lambda: [*RUN, str(TRAINER), "--workers=2"],
}


@pytest.mark.parametrize("gpus", [1, 2, 4])
@pytest.mark.sweep_except("1")
def test_readme_job_trains(tmp_path, gpus):
    require_gpus(gpus)
    job = start(tmp_path, [*RUN, "--workers=2", "--keep-progress", "--", *TORCHRUN, str(TRAINER), "--steps=20"], gpus)
    assert job.code == 0, job.output
    assert [worker["step"] for worker in job.result["workers"]] == [20] * max(2, gpus)
    assert all(worker["memory"]["device"] > 0 for worker in job.result["workers"])
    assert (job.result["warnings"], job.result["restarts"]) == ([], [])
    assert ("the workers share 1 GPU" in job.output) == (gpus == 1)


@pytest.mark.parametrize("launcher", [pytest.param(name, marks=SWEEP_ON_MOCK) for name in REFUSED])
def test_two_ranks_on_one_gpu_are_named_with_the_scripts_line(tmp_path, launcher):
    job = start(tmp_path, REFUSED[launcher](), gpus=1, NCCL_HOSTID="one")
    assert job.code == 1, job.output
    explanation = job.result["explanation"]
    assert "two ranks use the same GPU" in explanation["message"]
    assert re.fullmatch(r"train\.py:\d+", explanation["line"])


@pytest.mark.sweep
@pytest.mark.parametrize("gpus", [1, 2, 4])
@pytest.mark.parametrize("name", ARGUMENTS)
def test_example_trains(tmp_path, name, gpus):
    require_gpus(gpus)
    document = yaml.safe_load((EXAMPLES / f"{name}.yaml").read_text())
    document["spec"].get("checkpoint", {}).pop("to", None)
    container = document["spec"]["workers"]["template"]["spec"]["containers"][0]
    for old, new in COMMAND_EDITS.items():
        container["command"] = [word.replace(old, new) for word in container["command"]]
    container["command"] += ARGUMENTS[name]
    (tmp_path / "training.yaml").write_text(yaml.safe_dump(document))
    job = start(tmp_path, [*RUN, "training.yaml"], gpus)
    assert job.code == 0, job.output
    assert job.result["restarts"] == []
    assert min(worker["step"] for worker in job.result["workers"]) >= 10
