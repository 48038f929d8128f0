"""Measuring a script under `torch.compile` changes neither its graphs nor its peak memory."""

import json

import pytest
import torch

from tests.cuda.jobs import OBSERVE, REAL_ONLY, RUN, SWEEP_ON_MOCK, TORCHRUN, python, start, torchrun

pytestmark = SWEEP_ON_MOCK
LAUNCHERS = {
    "observe": lambda script: [*OBSERVE, *torchrun(script, 1)],
    "command": lambda script: [*RUN, "--workers=1", "--", *TORCHRUN, *python(script)[1:]],
}


def figures(job):
    return json.loads((job.folder / "figures.json").read_text())


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("mode", ["default", pytest.param("cuda_graphs", marks=REAL_ONLY)])
def test_measured_script_has_the_graphs_and_peak_memory_of_its_control(tmp_path, control, mode, launcher):
    job = start(tmp_path, LAUNCHERS[launcher](f"compiled {mode}"), gpus=1)
    assert (job.code, "stopped measuring" in job.output) == (0, False), job.output
    expected = control(f"compiled {mode}", 1)
    assert figures(expected)["graphs"] > 0
    peak = pytest.approx(figures(expected)["peak bytes"], abs=4096)  # A few scalars, of 512 bytes each, may differ.
    assert figures(job) == figures(expected) | {"peak bytes": peak}
    assert job.result["workers"][0]["step"] == 60
    torch.testing.assert_close(job.weights(), expected.weights(), rtol=0, atol=1e-4)  # Kernels are tuned by timing.
