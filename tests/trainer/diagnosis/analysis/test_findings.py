"""From a worker's measurements to the findings of a real run."""

import gc
import json
import time
from itertools import islice
from types import SimpleNamespace

import pynvml
import pytest
import torch

from benchmarks.slowed_scripts import script
from paceline.cli import follow
from paceline.client import TrainingInfo
from paceline.diagnosis.probe import collector_pauses, failure, machine_state
from paceline.diagnosis.probe.phase_clock import Step
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.step_load import elements_in, samples_in
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training.backends.parameter_server.client.exchange import Exchange
from paceline.training.control import status
from paceline.training.control.plane import ControlPlane
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import launch


def served_status(plane):
    return json.loads(json.dumps(status.current(plane).to_json()))


def a_row(step=1, phases=None, **more):
    phases = phases or {"forward": 0.1}
    return ReportedStep(step, step, 0.0, 0.0, sum(phases.values()), phases, 0, True, "", **more)


def test_pauses_and_work_between_steps_are_taken_out_of_their_phases():
    marks = [("other", 0.0), ("data", 1.0), ("other", 3.0), ("forward", 4.0), ("wait", 8.0), ("other", 13.0)]
    step = Step(marks, end=15.0)
    paused = collector_pauses.by_phase(step, [(-2.0, -1.0), (0.5, 1.5), (5.0, 6.0), (9.0, 10.0), (16.0, 17.0)])
    assert paused == {"between": 0.5, "data": 0.5, "forward": 1.0, "wait": 1.0}
    work = a_row(phases=step.phases(), between=2.0, paused=dict(paused)).work()
    assert work[:6] == (5.0, 1.5, 2.0, 1.5, 0.0, 5.0)


def test_step_without_a_forward_pass_has_no_work_between_steps():
    assert Step([("other", 0.0), ("apply", 1.0)], end=2.0).intervals() == [("other", 0.0, 1.0), ("apply", 1.0, 2.0)]


def test_collection_is_recorded_as_a_pause(monkeypatch):
    monkeypatch.setattr(collector_pauses, "MIN_SECONDS", 0.0)
    pauses = collector_pauses.of_process()
    began = time.perf_counter()
    gc.collect()
    start, end = pauses.recent()[-1]
    assert began <= start < end <= time.perf_counter()


def test_input_size_counts_the_elements_of_nested_tensors():
    assert elements_in(((torch.ones(2, 3), "text"), {"mask": torch.ones(4), "more": [torch.ones(5), None]})) == 15


def feed(strategy, steps, phases_of, late=0.0):
    """Return the control plane of three workers after these steps. Worker 1's gradient arrives `late` seconds late."""
    server = launch(Role.SERVER, strategy=strategy, workers=3)
    plane = ControlPlane(server, metrics.of_server("test", 0, metrics.DETAILED))
    for worker in range(3):
        plane.membership.joined(worker, None)
    for step in range(1, steps + 1):
        phases = [phases_of(step, worker) for worker in range(3)]
        arrivals = {worker: step + phases[worker]["forward"] + late * (worker == 1) for worker in range(3)}
        plane.statistics.applied(step, dict.fromkeys(range(3), 0), arrivals if strategy == "Synchronous" else None)
        for worker in range(3):
            row = a_row(step, phases[worker], is_warm_up=step <= 2)
            plane.statistics.report(worker, [row], {}, WorkerFacts(node=f"node-{worker}"))
    return plane


def named(findings):
    return {finding["cause"]: list(finding["workers"]) for finding in findings}


def test_verdict_and_summary_follow_from_the_findings():
    plane = feed("Synchronous", 30, lambda _, worker: {"forward": 0.3, "wait": 0.0} if worker else FAST)
    current = served_status(plane)
    assert named(current["findings"]) == named(current["overall_findings"]) == {"compute": [1, 2]}
    assert (current["verdict"]["worker"], current["verdict"]["cause"]) == (1, "compute")
    assert current["verdict"]["cost"] == pytest.approx(2 / 3)
    assert [worker["verdicts"] for worker in current["workers"]] == [[], *[["makes the others wait"]] * 2]
    assert status.summary(status.current(plane))["findings"][0]["workers"] == "worker-1 and worker-2"


def test_straggler_changes_once_another_worker_is_clearly_slower():
    def phases(step, worker):
        own = [0.1, 0.2, 0.4 if step > 30 else 0.1]
        return {"forward": own[worker], "wait": max(own) - own[worker]}

    plane = feed("Synchronous", 30, phases)
    assert served_status(plane)["verdict"]["worker"] == 1
    for step in range(31, 100):
        for worker in range(3):
            plane.statistics.report(worker, [a_row(step, phases(step, worker))], {})
    current = served_status(plane)
    assert (named(current["findings"]), current["verdict"]["worker"]) == ({"compute": [1, 2]}, 2)


FAST = {"forward": 0.1, "wait": 0.2}


@pytest.mark.parametrize(("letter", "kept"), [("a", 2), ("é", 1)])
def test_termination_message_keeps_whole_findings(tmp_path, letter, kept):
    finding = {"location": {"file": letter * 120, "line": 1, "function": letter * 120}, "evidence": letter * 300}
    path = tmp_path / "message"
    failure.write_summary({"reported": {}, "findings": [finding] * 2}, str(path))
    assert path.stat().st_size <= failure.KEPT_BYTES
    assert json.loads(path.read_text())["summary"]["findings"] == [finding] * kept


def test_follow_prints_a_finding_when_it_appears_and_at_the_end(capsys):
    display = follow._Display()
    for phase, cost in [("Running", 0.4), ("Running", 0.5), ("Succeeded", 0.6)]:
        finding = {"cause": "script", "cost": cost, "evidence": "\x1b.py:7", "advice": "Do less."}
        display.status(TrainingInfo({"status": {"phase": phase, "findings": [finding]}}))
    shown = [line for line in capsys.readouterr().out.splitlines() if ".py" in line]
    assert shown == ["?.py:7; it costs 40% of the step time", "?.py:7; it cost 60% of the step time"]


@pytest.mark.parametrize(("pulls", "server", "seconds"), [([0, 0], 0, 3), ([1, 4], 1, 5)])
def test_slowest_server_counts_its_update_and_its_pulls(pulls, server, seconds):
    connections = SimpleNamespace(first_lanes=range(2))
    exchange = SimpleNamespace(
        tables=SimpleNamespace(server_seconds=pulls), _connections=connections, _slowest_servers=[]
    )
    answers = [SimpleNamespace(outcome=SimpleNamespace(update_seconds=each)) for each in (2, 3, 1, 1)]
    Exchange._find_slowest_server(exchange, answers)
    assert (exchange._slowest_servers, exchange.update_seconds) == ([server], seconds)


def test_late_arrival_without_more_work_is_a_slow_link():
    (finding,) = served_status(feed("Synchronous", 30, lambda *_: FAST, late=0.2))["findings"]
    assert (finding["cause"], finding["workers"], finding["node"]) == ("send", [1], "node-1")


def test_wait_in_an_earlier_collective_is_no_slow_link():
    plane = feed("Synchronous", 30, lambda _, worker: {"forward": 0.1, "data" if worker else "wait": 0.2})
    assert named(served_status(plane)["findings"]) == {"data": [1, 2]}


def test_slow_start_is_no_finding():
    plane = feed("Synchronous", 30, lambda step, worker: {"forward": 60.0 if step == 1 else 0.1, "wait": 0.0})
    assert served_status(plane)["overall_findings"] == []


def test_slow_asynchronous_worker_has_a_finding_but_no_verdict():
    plane = feed("Asynchronous", 30, lambda _, worker: {"forward": 0.1, "data": 0.2 * (worker == 2)})
    current = served_status(plane)
    assert (named(current["findings"]), current["verdict"]) == ({"data": [2]}, None)
    assert (current["workers"][2]["verdicts"], current["workers"][2]["cause"]) == (["slow"], "data")


def test_finished_asynchronous_worker_leaves_the_recent_findings():
    plane = feed("Asynchronous", 30, lambda _, worker: {"forward": 0.3 if worker == 2 else 0.1})
    plane.membership.script_ended(2, is_done=True)
    for step in range(31, 500):
        for worker in range(2):
            plane.statistics.report(worker, [a_row(step)], {})
    assert served_status(plane)["findings"] == []


def test_slow_worker_costs_everybody_where_local_steps_wait_for_all():
    plane = feed("LocalSteps", 30, lambda _, worker: {"forward": 0.3, "wait": 0.0} if worker == 2 else FAST)
    (finding,) = served_status(plane)["findings"]
    assert (finding["workers"], finding["cost"]) == ([2], pytest.approx(2 / 3))


def test_unmodified_scripts_evaluation_is_not_time_in_the_loader():
    telemetry = WorkerTelemetry.of(launch(Role.WORKER))
    model = torch.nn.Linear(1, 1)
    PhaseHooks(model, torch.device("cpu"), telemetry.clock, telemetry.injected_delay)
    loader = torch.utils.data.DataLoader(torch.ones(5, 1))
    for batch in loader:
        with torch.no_grad():
            model(batch)
    for batch in list(islice(loader, 2)):  # Trainer fetches a step's batches before it accumulates their gradients.
        model(batch)
    phases = [phase for phase, _ in telemetry.clock.end_step().marks if phase != "other"]
    assert phases == ["data", "data", "forward", "forward"]


def test_batch_that_cannot_be_counted_has_no_samples():
    class Refusing(dict):
        def values(self):
            raise RuntimeError("no")

    assert samples_in([Refusing(a=1)]) == 0


@pytest.mark.parametrize("value", [1e308, -1e308, 0.0])
def test_absurd_measurements_keep_the_findings_finite(value):
    plane = feed("Synchronous", 1, lambda *_: FAST)
    for step in range(2, 60):
        for worker in range(3):
            numbers = {"between": value, "paused": {"data": value}, "server": value, "size": worker * 2**61}
            plane.statistics.report(worker, [a_row(step, {"data": value * (worker == 1)}, **numbers)], {})
    assert json.dumps(served_status(plane)["overall_findings"], allow_nan=False)


def test_gpu_clock_and_its_limits_come_from_nvml(monkeypatch):
    reasons = pynvml.nvmlClocksEventReasonHwThermalSlowdown | pynvml.nvmlClocksEventReasonSwThermalSlowdown
    gpus = {"GPU-1234": SimpleNamespace(clock=705, reasons=reasons | pynvml.nvmlClocksEventReasonGpuIdle)}
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="1234"))
    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetHandleByUUID", gpus.__getitem__)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetClockInfo", lambda gpu, _: gpu.clock)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetCurrentClocksEventReasons", lambda gpu: gpu.reasons)
    assert machine_state.gpu_state(torch.device("cuda", 99)) == (705, ("heat",))
    assert machine_state.gpu_state(torch.device("cpu")) == (None, ())


REAL_RUNS = {
    "DDP": ("one loader", {"data": [1]}),
    "Trainer": ("one loader", {"data": [1]}),
    "plain loop": ("saving", {"between_steps": [0]}),
    "Lightning": ("lengths", {"uneven_batches": []}),
    "FSDP2": ("collector", {"garbage_collection": []}),
    "pipeline": ("stage", {"uneven_stages": [1]}),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", REAL_RUNS)
def test_real_run_leads_with_its_slowdown(run, tmp_path, kind):
    scenario, expected = REAL_RUNS[kind]
    (tmp_path / "go").touch()
    outcome = run(script(kind, scenario, workers=2, steps=36), strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    findings = outcome.result["findings"]
    assert expected.items() <= named(findings).items(), findings
    assert all(finding["advice"] in outcome.output for finding in findings)
    assert all(worker["samples_a_second"] and worker["input_size"] for worker in outcome.result["workers"])


DELAYED_LOOP = """\
import time, torch, paceline
model = torch.nn.Linear(32, 4)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
for x in paceline.shard(torch.utils.data.DataLoader(torch.randn(3 * 60, 32))):
    optimizer.zero_grad()
    loss = model(x).square().mean()
    time.sleep(0.1 + 0.15 * (paceline.rank() == 1))
    loss.backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.exclusive
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_delay_outside_the_model_names_its_worker_and_line(run, strategy):
    outcome = run(DELAYED_LOOP, strategy=strategy, workers=3)
    assert outcome.code == 0, outcome.output
    findings = [each for each in outcome.result["findings"] if each["workers"]]
    assert [(each["cause"], each["workers"], each["location"]["line"]) for each in findings] == [("script", [1], 7)]
