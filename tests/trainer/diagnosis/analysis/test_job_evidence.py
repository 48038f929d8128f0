"""The evidence of a large job stays bounded and keeps the exceptions, and its views state only what it holds."""

import math
from dataclasses import replace

import msgspec

from paceline.base.files import bounded_reading
from paceline.diagnosis.analysis.job_evidence import JobEvidence
from paceline.diagnosis.records.reported_step import OptimizerStep, ReportedStep
from paceline.diagnosis.reports.evidence import highlights, tables
from paceline.launch.command.coordinator import FILE_LENGTH
from paceline.launch.local.display import summary
from paceline_core.diagnosis.evidence import (
    DETAILED_RANKS,
    MAX_ROWS,
    SUMMARY_ROWS,
    CollectiveCall,
    EarlyAndLate,
    Evidence,
    Parameter,
    PeriodMeans,
    RankEvidence,
    Resources,
    Sizes,
)
from paceline_core.result import Result

SIZES = Sizes(64, 0.012345, 0.00012345, 1.2345e-05, True)
ROW = Parameter("model.layers.0.self_attn.q_proj.weight", 4096, "bfloat16[4096, 4096]", 1, 1, has_changed=True)
ROW = replace(ROW, start=SIZES, early=SIZES, late=SIZES, end=SIZES)


def lines(*ranks, result="Failed", **fields):
    found = highlights.of_result(Result(result=result, evidence=Evidence(ranks=ranks, **fields)))
    return [line.removeprefix("measured: ") for line in found]


def test_thousand_ranks_fit_in_a_record_and_the_odd_ones_are_kept():
    job = JobEvidence()
    rows = tuple(replace(ROW, name=f"{ROW.name}.{number}") for number in range(MAX_ROWS))
    broken = (replace(ROW, end=Sizes(70, "nan")),)
    for rank in range(1000):
        own = broken if rank == 731 else rows if rank < DETAILED_RANKS else rows[:SUMMARY_ROWS]
        call = CollectiveCall("barrier" if rank == 500 else "all_reduce", line="train.py:9", number=3, step=70)
        job.add(rank, RankEvidence(0, own, collective=call))
    evidence = job.read(100, {500: CollectiveCall("broadcast", number=4, step=70, is_last=True)})
    text = msgspec.json.encode(evidence)
    assert len(text) < FILE_LENGTH
    assert msgspec.convert(bounded_reading.json_value(text), Evidence) == evidence
    assert highlights.of_result(Result(result="Failed", evidence=evidence))[:3] == [
        "measured: the last reported collective of workers 0-499,501-999 is all_reduce at train.py:9 (call 3, with step 170 issued)",
        "measured: the last collective of worker-500 is broadcast (call 4, with step 170 issued)",
        f"measured: after step 170, the weights of {ROW.name} held nan on worker-731",
    ]
    assert len(tables.sections(evidence)[0].rows) <= tables.MAX_ROWS


def test_summary_has_the_first_loss_and_those_that_were_not_finite():
    job = JobEvidence()
    for rank, losses in ((1, [3.0, 1.0, math.inf, math.nan]), (0, [1.0, 1.0, 1.0, math.nan])):
        optimizers = [(OptimizerStep(1, loss),) for loss in losses]
        job.add_steps(
            rank,
            [ReportedStep(n, n, 0, 0, 1, {}, 0, True, "", optimizers=each) for n, each in enumerate(optimizers, 1)],
        )
    result = Result(result="Succeeded", duration_seconds=1.0, evidence=job.read(0, {}))
    assert "first loss 2.0000; 3 of 8 losses were not finite, first in step 3 on worker-1" in summary(result)


def test_every_phase_that_has_grown_is_named():
    early = PeriodMeans(3, 130, {"backward": 0.005, "wait": 0.02, "update": 0.002})
    late = PeriodMeans(890, 1000, {"backward": 0.047, "wait": 0.1, "update": 0.002})
    periods = EarlyAndLate(early, late, Resources(9, 10**9, files=20), Resources(990, 10**9, files=900))
    assert lines(RankEvidence(0, periods=periods)) == [
        "between steps 3 to 130 and steps 890 to 1,000 of worker-0, a step went from 27.0 ms to 149.0 ms; waiting for "
        "other workers from 20.0 ms to 100.0 ms; the backward pass from 5.0 ms to 47.0 ms",
        "between steps 9 and 990 of worker-0, open files went from 20 to 900",
    ]


def test_replicas_are_compared_but_shards_are_combined():
    other = replace(ROW, late=replace(SIZES, gradient=0.0), has_changed=False)
    assert lines(RankEvidence(0, (ROW,)), RankEvidence(1, (other,)))[0] == (
        f"in step 64, worker-0 and worker-1 differed in the gradients of {ROW.name}"
    )
    shards = [RankEvidence(rank, (replace(row, is_sharded=True),)) for rank, row in enumerate((other, ROW))]
    assert lines(*shards)[0] == "in step 64, the root mean square of the gradients was 8.73e-05"


def test_healthy_job_gets_at_most_three_lines():
    rank = RankEvidence(0, (ROW, replace(ROW, name="frozen", is_trainable=False)))
    assert (len(lines(rank, result="Succeeded")), len(lines(rank))) == (3, 4)
