"""With several optimizers, all ranks make the same NCCL calls in the same order, even if they use different layers.

NCCL can deadlock otherwise. The mock does not, so these tests compare the calls that it logs.
"""

import os

import pytest

from tests.cuda import mock
from tests.cuda.jobs import assert_same_weights, require_gpus, train

pytestmark = pytest.mark.skipif(mock.DEVICES not in os.environ, reason="machine: only the mock logs NCCL's calls")
TOPOLOGIES = {
    "ring": ("AllReduce", {}),
    "pod": ("Synchronous", {"workers": 1, "processes": 2, "parameterServer": {"reduceInPod": True}}),
}
WORDS = {"heads": "", "late": "late", "turns": "turns", "skip": "skip", "all": "late turns skip"}


def nccl_calls(log):
    """Return the calls of each process that has made any."""
    processes = [file.read_text().splitlines() for file in log.iterdir()]
    calls = [[line.partition(" rank=")[0] for line in lines if line.startswith("@ nccl.")] for lines in processes]
    return list(filter(None, calls))


@pytest.mark.parametrize("case", WORDS)
@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.sweep_except("ring-all", "pod-all")
def test_ranks_start_collectives_in_one_order(tmp_path, monkeypatch, control, topology, case):
    require_gpus(2 if topology == "pod" else 1)  # Workers that share a GPU average on the host.
    script = f"optimizers {WORDS[case]}"
    expected = control(script)
    log = tmp_path / "log"
    log.mkdir()
    monkeypatch.setenv("CUDA_MOCK_LOG", str(log))
    strategy, spec = TOPOLOGIES[topology]
    job = train(tmp_path, script, strategy, **spec)
    assert job.code == 0, job.output
    first, second = nccl_calls(log)
    assert first == second
    assert_same_weights(job, expected)
