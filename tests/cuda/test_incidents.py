"""An unmodified Trainer script on two pods gets the right cause and action for each incident, and keeps its weights."""

import json

import pytest

from tests.cuda.jobs import REAL_ONLY, RUN, SCRIPTS, SWEEP_ON_MOCK, TORCHRUN, assert_same_weights, python, start
from tests.support import runs

pytestmark = SWEEP_ON_MOCK


def line_of(incident):
    """Return the location of the script's line whose comment is the incident's name."""
    lines = (SCRIPTS / "incident.py").read_text().splitlines()
    return next(f"incident.py:{number}" for number, line in enumerate(lines, 1) if line.endswith(f"# {incident}"))


def train(folder, incident):
    policy = {"keepProgress": True, "stallTimeoutSeconds": 20, "backoffLimit": 1}
    document = runs.command_manifest([*TORCHRUN, *python(f"incident {incident}")[1:]], runPolicy=policy)
    (folder / "training.yaml").write_text(json.dumps(document))
    return start(folder, [*RUN, "training.yaml"])


# The words that each incident's message must have.
MESSAGES = {
    "memory": ["worker-1 failed with OutOfMemoryError", line_of("memory"), "larger than the whole GPU"],
    "assertion": ["worker-1 ", "a kernel's assertion failed", "CUDA_LAUNCH_BLOCKING=1"],
    "kill": ["worker-1 was killed by signal SIGKILL"],
    "hang": ["worker-1 has made no progress", line_of("hang"), "worker-0 waits"],
    "kernel": ["worker-1 has made no progress", line_of("kernel"), "worker-0 waits"],
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=REAL_ONLY if name == "assertion" else ()) for name in MESSAGES]
)
def test_incident_is_explained_and_the_job_resumes(tmp_path, control, name):
    job = train(tmp_path, name)
    assert job.code == 0, job.output
    (incident,) = job.incidents
    assert [words for words in MESSAGES[name] if words not in incident["message"]] == [], incident["message"]
    assert "hardware" not in incident["message"]
    assert (incident["action"], incident.get("counted", True)) == ("restart", True)
    assert job.result["progress"]["first_step"] == 8
    assert_same_weights(job, control("incident"))


def test_pause_in_which_only_the_gpu_works_is_no_hang(tmp_path, control):
    job = train(tmp_path, "pause")
    assert (job.code, job.incidents) == (0, []), job.output
    assert_same_weights(job, control("incident"))
