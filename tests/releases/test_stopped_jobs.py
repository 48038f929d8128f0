"""A job that a release's `keepProgress` has stopped resumes without a lost step, to the same weights as in it."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.releases import FIXTURES, SCRIPTS
from tests.releases.stored_runs import stopped_job
from tests.support.runs import LONGEST_SECONDS, environment

JOBS = sorted(FIXTURES.glob("*/stopped/*"))


@pytest.mark.slow
@pytest.mark.parametrize("job", JOBS, ids=lambda job: f"{job.parents[1].name}-{job.name}")
def test_stopped_job_of_a_release_resumes(job, tmp_path):
    for folder in (SCRIPTS, job):
        shutil.copytree(folder, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("outcome.json"))
    command = [sys.executable, *stopped_job(job.name, "--resume", "run", "--run-dir", "resumed")]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, timeout=LONGEST_SECONDS)
    assert done.returncode == 0, done
    released = json.loads((job / "outcome.json").read_text())
    assert released["steps"][0] > 4
    assert json.loads((tmp_path / "outcome.json").read_text()) == released
    assert json.loads((tmp_path / "resumed/result.json").read_text())["warnings"] == []
