"""A step that is not sampled records at most four events and waits for none, and a hang in it is still explained."""

import json
import statistics
from itertools import pairwise

import pytest

from paceline.diagnosis.observe.log_reader import DECODER
from tests.cuda.jobs import MOCK_ONLY, OBSERVE, start, torchrun, train


def per_step(job):
    """Return the timing events, other events and waits of a usual step after the first 40."""
    assert job.code == 0, job.output
    counts = json.loads((job.folder / "counts-0.json").read_text())[40:]
    return [statistics.median(after - before for before, after in pairwise(each)) for each in zip(*counts, strict=True)]


@MOCK_ONLY
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
@pytest.mark.sweep_except("ddp")
def test_observing_adds_at_most_four_events_and_no_wait(tmp_path, wrapper):
    script = f"ordinary plain count {wrapper}"
    control = per_step(start(tmp_path / "control", torchrun(script), CUDA_MOCK_LAG_US="300"))
    timing, others, waits = per_step(start(tmp_path / "job", [*OBSERVE, *torchrun(script)], CUDA_MOCK_LAG_US="300"))
    assert 0 < timing - control[0] <= 4
    assert [others, waits] == control[1:]


@MOCK_ONLY
@pytest.mark.sweep
@pytest.mark.parametrize("strategy", ["AllReduce", "Synchronous"])
def test_distributed_step_has_at_most_four_timing_events(tmp_path, strategy):
    assert 0 < per_step(train(tmp_path, "ordinary count", strategy))[0] <= 4


@pytest.mark.parametrize("words", ["plain ddp", "plain fsdp", "fsdp"])
@pytest.mark.sweep_except("plain fsdp")
def test_worker_that_hangs_in_an_ordinary_step_is_named(tmp_path, words):
    job = train(tmp_path, f"ordinary hang {words}", runPolicy={"backoffLimit": 0})
    found = job.result["explanation"]
    assert (found["cause"], found["workers"], found["victims"]) == ("hang", [1], [0]), job.output


@pytest.mark.sweep
def test_rank_that_waits_in_an_ordinary_step_counts_as_blocked(tmp_path):
    """A pod ends its blocked ranks at once when a peer is gone."""
    start(tmp_path, [*OBSERVE, *torchrun("ordinary plain hang fsdp")])
    logs = [next(tmp_path.rglob(f"rank-{rank}-*.jsonl")).read_bytes() for rank in range(2)]
    assert [any(record.is_blocked for record in DECODER.decode_lines(log)) for log in logs] == [True, False]
