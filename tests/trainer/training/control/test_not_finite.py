"""Non-finite losses, gradients and weights are reported in every mode, and fail the training under Fail."""

import json
import math
import re
from pathlib import Path

import numpy
import pytest
import torch

from paceline.cli import report_command
from paceline.cli.top import Options, top
from paceline.launch.local.display import summary
from paceline.training.backends.parameter_server.server.shard import Push, Shard
from paceline.training.checkpoint import weights
from paceline.training.control.finiteness_record import FinitenessRecord
from paceline.training.model.finite_gradients import PART, all_finite, first_not_finite
from paceline.training.model.signature import Signature, TensorInfo
from paceline_core.errors import NotFinite
from paceline_core.modes import MODES
from paceline_core.reporting.finiteness import MAX_CONSECUTIVE
from paceline_core.result import Result
from paceline_core.status import Status
from tests.support.run_builders import a_result, a_run, a_status, a_worker
from tests.support.runs import Run
from tests.support.script_edits import edited
from tests.support.trainer.json_text import strictly
from tests.support.trainer.messages import reported_step

SCRIPT = """
import torch, paceline
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
model, optimizer = paceline.distribute(model, optimizer)
for step in range(1, 31):
    optimizer.zero_grad()
    loss = model(torch.ones(3, 4)).square().mean()
    if step >= 17 and paceline.rank() == 1: LINE
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
"""
LOSS = "loss = loss + float('nan') * 0"
DIVERGES = "loss = loss * float('inf')"
QUIETLY = "optimizer.zero_grad(); loss.backward(); model[1].bias.grad.fill_(float('nan')); optimizer.step(); continue"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", MODES)
def test_nonfinite_loss_appears_in_log_and_result(run: Run, strategy: str) -> None:
    gradients = {"timeoutSeconds": 30, "onNonFinite": "Report"}
    outcome = run(edited(SCRIPT, {"LINE": DIVERGES}), strategy=strategy, servers=2, gradients=gradients)
    assert outcome.code == 0, outcome.output
    assert "-0] worker-1: loss is inf at step 17\n" in outcome.output, outcome.output
    assert "\nwarning: the loss of worker-1 became inf in step 17, while the other workers' were" in outcome.output
    assert "the weights are not finite: 0.weight\n" in outcome.output
    for file in (*outcome.folder.glob("*.json"), *outcome.folder.glob("traces/*.json")):
        strictly(file.read_text())
    assert outcome.result["result"] == "Succeeded"
    assert outcome.result["loss_not_finite"] == {"worker": 1, "step": 17, "value": "inf"}
    assert outcome.result["weights_not_finite"] == "0.weight"
    assert outcome.result["workers"][1]["loss"] is None  # the other may have been done before, if it waits for nobody


@pytest.mark.slow
@pytest.mark.parametrize("strategy", MODES)
def test_fail_policy_names_the_worker_and_step(run: Run, strategy: str) -> None:
    gradients = {"timeoutSeconds": 30, "onNonFinite": "Fail"}
    outcome = run(edited(SCRIPT, {"LINE": LOSS}), strategy=strategy, gradients=gradients)
    assert outcome.code == 1, outcome.output
    assert outcome.result["error"]["message"] == "NotFinite: worker-1: loss is nan at step 17", outcome.output


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_fail_policy_catches_a_nonfinite_gradient(run: Run, strategy: str) -> None:
    script = edited(SCRIPT, {"LINE": QUIETLY, "paceline.rank() == 1": "True", "paceline.report(loss=loss)": ""})
    script = edited(script, {"range(1, 31)": "range(1, 18)"})
    outcome = run(script, strategy=strategy, servers=2, gradients={"timeoutSeconds": 30, "onNonFinite": "Fail"})
    assert outcome.code == 1, outcome.output
    message = outcome.result["error"]["message"]
    assert re.fullmatch("NotFinite: (worker-.: the|the mean) gradient of 1.bias is not finite at step 17", message), (
        outcome.output
    )


GRADIENT = "loss = loss * float('VALUE')"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "value"), [*((mode, "nan") for mode in MODES), ("Synchronous", "1e30"), ("AllReduce", "1e30")]
)
@pytest.mark.sweep_except("Synchronous-nan", "LocalSteps-nan", "AllReduce-nan")
def test_nonfinite_updates_are_skipped_by_default(run: Run, strategy: str, value: str) -> None:
    script = edited(SCRIPT, {"step >= 17": "20 > step >= 17", "LINE": edited(GRADIENT, {"VALUE": value})})
    outcome = run(script, strategy=strategy, servers=2)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_not_finite"] is None
    assert re.search("worker-1: the gradient of [01].(weight|bias) is not finite at step 17\n", outcome.output)
    assert outcome.result["gradients_not_finite"] == {"worker-1": 3}
    assert "worker-1: gradients were not finite in 3 steps, whose updates were skipped\n" in outcome.output
    if strategy in ("Synchronous", "AllReduce"):
        assert (outcome.result["applied_updates"], outcome.result["skipped_updates"]) == (27, 3)
        assert "3 updates were skipped" in outcome.output.partition("Succeeded in")[2]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Asynchronous", "AllReduce"])
def test_persistent_nonfinite_gradients_fail_the_run(run: Run, strategy: str) -> None:
    script = edited(SCRIPT, {"range(1, 31)": "range(1, 201)", "LINE": edited(GRADIENT, {"VALUE": "inf"})})
    outcome = run(script, strategy=strategy)
    assert outcome.code == 1, outcome.output
    message = outcome.result["error"]["message"]
    assert re.search("gradient of [01].(weight|bias) is not finite at step", message), outcome.output


SECOND = """
second = torch.nn.Linear(4, 1)
second, other = paceline.distribute(second, torch.optim.SGD(second.parameters(), lr=0.001))
"""
BOTH = """
    optimizer.step()
    other.zero_grad()
    more = second(torch.ones(3, 4)).square().mean()
    if step >= 17 and paceline.rank() == 1: more = more * float("inf")
    more.backward()
    other.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize("both", [False, True])  # else of the second alone
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
@pytest.mark.sweep_except("AllReduce-False")
def test_persistent_nonfinite_second_optimizer_fails_run(run: Run, strategy: str, both: bool) -> None:
    script = edited(SCRIPT, {"range(1, 31)": "range(1, 201)", "LINE": DIVERGES if both else "pass"})
    script = edited(script, {"for step": f"{SECOND}for step", "    optimizer.step()\n": BOTH})
    outcome = run(script, strategy=strategy)
    assert outcome.code == 1, outcome.output
    message, gradient = outcome.result["error"]["message"], r"gradient of ([01]\.)?(weight|bias) is not finite at step"
    many = f"worker-1: gradients were not finite in 100 steps in a row; worker-1: the {gradient} 17"
    assert re.fullmatch(f"NotFinite: ({many}|(the mean|worker-1: the) {gradient} 116)", message), outcome.output
    assert outcome.result["gradients_not_finite"].keys() == {"worker-1"}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous"])
def test_server_catches_unreported_nonfinite_gradient(run: Run, strategy: str) -> None:
    lies = (
        "from paceline.training.backends.parameter_server.client import gradient_buckets\n"
        "gradient_buckets.first_not_finite = lambda _: None\n"
    )
    outcome = run(lies + edited(SCRIPT, {"LINE": edited(GRADIENT, {"VALUE": "nan"})}), strategy=strategy, servers=2)
    assert outcome.code == 1, outcome.output
    pattern = "worker-1: the gradient of [01].(weight|bias) is not finite at step 17, and the worker did not report it"
    assert re.search(pattern, outcome.output), outcome.output
    assert outcome.result["weights_not_finite"] is None


def test_first_not_finite_returns_the_gradient_index() -> None:
    good, nonfinite = torch.ones(3), torch.tensor([1.0, math.nan])
    assert first_not_finite([]) is None
    assert first_not_finite([None, torch.empty(0), good, good.half() * 60000, good.double() * 1e100]) is None
    assert first_not_finite([None, good, nonfinite, nonfinite]) == 2
    assert first_not_finite([good * 1e30]) == 0  # its square is not
    rows = torch.sparse_coo_tensor(torch.tensor([[1]]), torch.tensor([[math.inf, 0.0]]), (3, 2), check_invariants=True)
    assert first_not_finite([good, rows]) == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("count", [1, PART - 1, PART, PART + 1, 4 * PART])
def test_arrays_and_tensors_agree_on_finiteness(dtype: torch.dtype, count: int) -> None:
    """The sum of squares may overflow, and the array check must agree with the server's tensor check."""
    most = torch.finfo(dtype).max ** 0.5
    with numpy.errstate(all="raise"):  # as a script may ask
        for scale in (0.0, 1e-30, most / count, most / count**0.5 * 0.9, most / count**0.5 * 1.1, most * 1.1):
            gradient = torch.full((count,), scale, dtype=dtype)
            assert all_finite([gradient.numpy()]) == all_finite([gradient]), scale
        for nonfinite in (math.inf, -math.inf, math.nan):
            gradient = torch.ones(count, dtype=dtype)
            gradient[-1] = nonfinite
            assert not all_finite([gradient.numpy()])


def a_shard(*dtypes: str) -> Shard:
    infos = tuple(TensorInfo(f"p{n}", (4,), dtype) for n, dtype in enumerate(dtypes))
    return Shard(Signature("SGD", ({"lr": 1.0},), infos, (0,) * len(infos), (), (), (), {}), 0, 1, 1 << 20)


@pytest.mark.parametrize("dtypes", [("float32", "float32"), ("float16", "float16"), ("float32", "float64")])
@pytest.mark.parametrize("worker", range(3))
@pytest.mark.parametrize("absent", [frozenset[int](), frozenset({0})])
def test_nonfinite_mean_is_attributed_to_its_worker(
    dtypes: tuple[str, ...], worker: int, absent: frozenset[int]
) -> None:
    shard = a_shard(*dtypes)
    pushes = {w: Push(step=7, absent=absent if w == 0 else frozenset()) for w in range(3)}
    index = next(n for n, cut in enumerate(shard.buckets[0].slices) if cut.parameter == 1)

    def averaged(nonfinite: float) -> tuple[int, int] | None:
        for w in pushes:
            for held in shard.gradients(w)[0].slices:
                held.fill_(w + 1)
        shard.gradients(worker)[0].slices[index][2] = nonfinite
        shard.average(0, pushes)
        return shard.not_finite(0, pushes)

    assert averaged(9.0) is None
    assert averaged(math.nan) == averaged(-math.inf) == (worker, 1)


def test_unscale_overflow_is_attributed_to_its_worker() -> None:
    shard = a_shard("float32")
    for w in range(2):
        shard.gradients(w)[0].slices[0].fill_(1e10)
    pushes = {0: Push(step=1), 1: Push(step=1, unscale=1e30)}
    shard.average(0, pushes)
    assert shard.not_finite(0, pushes) == (1, 0)


def test_combined_norm_overflow_blames_no_worker() -> None:
    shard = a_shard("float32", "float32")
    for held in shard.gradients(0)[0].slices:
        held.fill_(7e18)  # of each the norm's square is finite, of both together it is not
    pushes = {0: Push(step=1)}
    shard.average(0, pushes)
    whole = shard.gradients(0)[0].values
    assert whole is not None
    assert not all_finite([whole])
    assert shard.not_finite(0, pushes) is None


def test_only_consecutive_nonfinite_steps_fail() -> None:
    record = FinitenessRecord(fails=False)
    for step in (*range(1, MAX_CONSECUTIVE), *range(200, 200 + MAX_CONSECUTIVE - 1)):
        record.gradients.record({1: (step, "a")})
        record.check(())
    record.gradients.record({1: (200 + MAX_CONSECUTIVE - 1, "a")})
    with pytest.raises(NotFinite, match=r"worker-1: gradients were not finite in 100 steps in a row; .* at step 200"):
        record.check(())


def test_first_nonfinite_loss_is_logged_per_worker(caplog: pytest.LogCaptureFixture) -> None:
    record = FinitenessRecord(fails=False)
    for worker, step, loss in ((0, 1, 0.5), (1, 1, None), (1, 2, math.inf), (0, 2, math.nan), (1, 3, math.nan)):
        record.record_loss(worker, reported_step(step=step, loss=loss, version=10 * step + worker))
    record.record_weights("a")
    record.record_weights("b")
    record.check(())
    lines = ["worker-1: loss is inf at step 2", "worker-0: loss is nan at step 2", "the weights are not finite: a"]
    assert [r.getMessage() for r in caplog.records] == lines
    first_loss = {"worker": 0, "step": 2, "value": "nan"}
    expected = {"loss_not_finite": first_loss, "weights_not_finite": "a", "gradients_not_finite": {}, "quarantined": ()}
    status = Status(workers=())
    record.fill(status)
    assert status.to_json().items() >= expected.items()
    assert record.losses.keys() == {0, 1}


def test_fail_policy_names_the_earliest_nonfinite_value() -> None:
    record = FinitenessRecord(fails=True)
    record.check(range(4))
    record.record_loss(3, reported_step(step=9, version=30, loss=-math.inf))
    for worker in (0, 1, 2):
        record.check(range(4))  # Another worker may still report an earlier one.
        record.record_loss(worker, reported_step(step=9, version=29 if worker == 1 else 31, loss=math.nan))
    with pytest.raises(NotFinite, match="worker-1: loss is nan at step 9"):
        record.check(range(4))
    with pytest.raises(NotFinite, match="worker-1: loss is nan at step 9"):
        record.check(())
    record = FinitenessRecord(fails=True)
    record.record_weights("a")
    with pytest.raises(NotFinite, match="the weights are not finite: a"):
        record.check(range(4))


@pytest.mark.parametrize(
    ("trained", "untrained", "named"),
    [
        (
            {"a": torch.ones(2)},
            {"mask": torch.full((2, 2), -math.inf), "count": torch.ones(1, dtype=torch.int64)},
            None,
        ),
        ({"a": torch.ones(2), "b": torch.tensor([1.0, math.inf])}, {"c": torch.tensor(math.nan)}, "b"),
        ({"a": torch.ones(2)}, {"running_mean": torch.tensor([math.nan])}, "running_mean"),
        ({"a": torch.tensor([math.nan], dtype=torch.bfloat16)}, {}, "a"),
        ({"a": torch.tensor([complex(math.nan, 1)])}, {}, "a"),
        ({"a": torch.tensor([math.nan]).to(torch.float8_e5m2)}, {}, "a"),
        ({"a": torch.empty(0)}, {}, None),
    ],
)
def test_first_nonfinite_tensor_is_named(trained: dict, untrained: dict, named: str | None) -> None:
    assert weights.first_not_finite(trained.items(), untrained.items()) == named


def test_summary_top_and_report_show_nonfinite_values(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    nonfinite = {"worker": 2, "step": 17, "value": "nan"}
    workers = [
        a_worker(0),
        a_worker(1),
        a_worker(2, loss=None, loss_not_finite={"step": 17, "value": "nan"}),
        a_worker(3),
    ]
    found = a_status(workers, loss_not_finite=nonfinite)
    result = a_result(found, loss_not_finite=nonfinite, weights_not_finite="0.weight")
    run = a_run(tmp_path / "run", result=result, status=found)
    lines = ["worker-2: loss is nan at step 17", "the weights are not finite: 0.weight"]
    assert summary(Result.from_json({**result, "folder": "x"}))[1:3] == [f"warning: {line}" for line in lines]
    top(run, Options(once=True))
    shown = capsys.readouterr().out
    assert all(line in shown for line in [*lines, "loss nan at step 17"])
    page, _ = report_command.page(run)
    assert all(line in page for line in ["worker-2: loss is nan at step 17.", "The weights are not finite: 0.weight."])
    assert 'class="headline warn"' in page
    assert json.loads((tmp_path / "run/result.json").read_text())["result"] == "Succeeded"
