"""The what-if analysis on virtual time: each cause gets the right workers, and a cost close to the true one."""

import random
import re

import pytest

from paceline_core.diagnosis import samples
from paceline_core.diagnosis.analysis import MIN_STEPS, Analysis
from paceline_core.diagnosis.attribution import WINDOW_SECONDS
from paceline_core.diagnosis.findings import SourceLocation, names
from paceline_core.diagnosis.measurements import CpuUse, ScriptSetup, Work, WorkerFacts
from paceline_core.diagnosis.samples import Activity, CodeLine, Samples, Stack, StepPart, WorkerSamples
from tests.support.seeds import chosen_seed

SEED = chosen_seed()
JITTER = 0.02


def healthy(step, worker, rng):
    return {}


def train(slow=healthy, workers=4, steps=200, unit=0.1, facts=None, seed=SEED, in_lockstep=True):
    """Return the analysis and the mean step time. `slow` returns the parts of a worker's step, in units of a step."""
    rng = random.Random(seed)
    analysis = Analysis(facts or [WorkerFacts()] * workers, in_lockstep)
    total = 0.0
    for step in range(steps):
        own = {}
        for worker in range(workers):
            parts = {"compute": 1.0, "data": 0.005, "link": 0.01, "exchange": 0.02} | slow(step, worker, rng)
            if sampled := parts.pop("lines", None):
                analysis.samples[worker].add(Samples(1, unit * sum(sampled.values()), sampled))
            size = parts.pop("size", 64)
            seconds = {name: value * unit * rng.gauss(1, JITTER) for name, value in parts.items()}
            exchange = seconds.pop("exchange") + seconds.get("server", 0.0)
            own[worker] = Work(**seconds, size=size)
        last = max(work.own for work in own.values())
        waits = {worker: exchange + (last - work.own if in_lockstep else 0.0) for worker, work in own.items()}
        analysis.add(step, {worker: work._replace(wait=waits[worker]) for worker, work in own.items()})
        total += last + exchange
    return analysis, total / steps


def on(workers, **parts):
    return lambda step, worker, rng: parts if workers is None or worker in workers else {}


def lengths(step, worker, rng):
    size = rng.choice([32, 32, 32, 160])
    return {"size": size, "compute": size / 64}


def both(first, second):
    return lambda *arguments: first(*arguments) | second(*arguments)


def found(findings):
    return {str(finding.cause): list(finding.workers) for finding in findings}


SLOWDOWNS = {
    "one at half speed": (on({1}, compute=2), 4, {"compute": [1]}),
    "two at half speed": (on({1, 3}, compute=2), 4, {"compute": [1, 3]}),
    "three at half speed": (on({0, 1, 3}, compute=2), 4, {"compute": [0, 1, 3]}),
    "one of two": (on({1}, compute=1.5), 2, {"compute": [1]}),
    "slightly slower": (on({1}, compute=1.2), 4, {"compute": [1]}),
    "half of all": (on(range(8, 16), compute=2), 16, {"compute": list(range(8, 16))}),
    "bursts": (lambda s, w, _: {"compute": 3} if w == 2 and s % 50 < 8 else {}, 4, {"compute": [2]}),
    "rare freezes": (lambda s, w, _: {"compute": 20} if w == 2 and s % 40 == 20 else {}, 4, {"compute": [2]}),
    "one loader": (on({1}, data=1), 4, {"data": [1]}),
    "all loaders": (on(None, data=1), 4, {"data": []}),
    "loaders at random": (lambda s, w, rng: {"data": 2} if rng.random() < 0.1 else {}, 16, {"data": []}),
    "one link": (on({2}, link=0.5), 4, {"send": [2]}),
    "uneven batches": (lengths, 4, {"uneven_batches": []}),
    "one larger batch": (on({3}, size=128, compute=2), 4, {"uneven_batches": []}),
    "collector": (lambda s, w, _: {"collection": 1.5} if s % 12 == 3 * w else {}, 4, {"garbage_collection": []}),
    "worker 0 saves": (lambda s, w, _: {"between": 10} if w == 0 and s % 20 == 10 else {}, 4, {"between_steps": [0]}),
    "all evaluate": (lambda s, w, _: {"between": 10} if s % 20 == 10 else {}, 4, {"between_steps": []}),
    "all evaluate often": (lambda s, w, _: {"between": 4} if s % 4 == 2 else {}, 4, {"between_steps": []}),
    "exchange": (on(None, link=0.4, exchange=0.4), 4, {"communication": []}),
    "server": (on(None, server=0.8), 4, {"server": []}),
    "two causes": (both(on({1}, compute=2), on({2}, data=1)), 4, {"compute": [1], "data": [2]}),
    "one slow among slow loaders": (both(on({1}, compute=2), on(None, data=1)), 4, {"compute": [1], "data": []}),
}


@pytest.mark.parametrize("unit", [0.01, 60.0])
@pytest.mark.parametrize(("slow", "workers", "expected"), SLOWDOWNS.values(), ids=SLOWDOWNS)
def test_slowdown_gets_its_cause_workers_and_cost(slow, workers, expected, unit):
    analysis, seconds = train(slow, workers, unit=unit)
    findings = analysis.overall_findings()
    assert found(findings) == expected
    truth = 1 - train(workers=workers, unit=unit)[1] / seconds
    if slow is SLOWDOWNS["one larger batch"][0]:
        truth = 0.75 / 2  # The extra samples must still be trained on, by all four.
    assert sum(finding.cost for finding in findings) == pytest.approx(truth, abs=0.05)
    assert all(finding.evidence for finding in findings)


@pytest.mark.parametrize("workers", [1, 2, 4, 32])
def test_healthy_runs_have_no_finding(workers):
    for seed in range(SEED, SEED + 10):
        analysis, _ = train(workers=workers, steps=60, seed=seed)
        assert analysis.overall_findings() == analysis.recent_findings() == []


def test_steady_work_between_steps_is_no_finding_without_samples():
    assert train(on(None, between=0.5))[0].overall_findings() == []


def test_unexplained_jitter_blames_nobody():
    analysis, _ = train(lambda step, worker, rng: {"compute": rng.uniform(0.5, 1.5)}, workers=16)
    assert found(analysis.overall_findings()) == {"unknown": []}


def test_slow_worker_is_told_from_uneven_batches():
    def slow(step, worker, rng):
        parts = lengths(step, worker, rng)
        return parts | {"compute": parts["compute"] + (worker == 1)}

    assert found(train(slow)[0].overall_findings()) == {"compute": [1], "uneven_batches": []}


def test_slightly_larger_input_does_not_excuse_a_slow_worker():
    assert found(train(on({1}, size=65, compute=2))[0].overall_findings()) == {"compute": [1]}


@pytest.mark.parametrize(
    ("nodes", "waiting", "blamed"),
    [("aa", (0.5, 0.3), []), ("ab", (0.5, 0.3), [0]), ("aa", (0.5, 0.0), [0]), ("aa", (0.3, 0.3), [0])],
    ids=["one busy node", "two nodes", "only one waits", "both wait alike"],
)
def test_worker_is_not_blamed_for_its_luck_on_a_busy_node(nodes, waiting, blamed):
    facts = [WorkerFacts(node=nodes[rank], cpu=CpuUse(2, 2, 1, 0.4, waiting[rank])) for rank in range(2)]
    findings = train(on({0}, compute=1.3), workers=2, facts=facts)[0].overall_findings()
    assert [worker for finding in findings for worker in finding.workers] == blamed


@pytest.mark.parametrize("later", [2.0, 1.4], ids=["steady", "receding"])
def test_times_in_a_finding_give_its_percentage(later):
    analysis, _ = train(lambda step, *_: {"compute": 1.0 if step < 100 else 2.0 if step < 360 else later}, steps=400)
    (finding,) = analysis.overall_findings()
    lost, step = re.search(r"it costs (\S+) ms of a mean step of (\S+) ms", finding.evidence).groups()
    assert float(lost) / float(step) == pytest.approx(finding.cost, abs=0.005)


def test_findings_are_ranked_by_cost():
    findings = train(both(on({1}, compute=1.5), on({2}, data=2)))[0].overall_findings()
    assert [finding.cause for finding in findings] == ["data", "compute"]


@pytest.mark.slow
def test_slow_node_is_named_among_ten_thousand_workers():
    facts = [WorkerFacts(node=f"gpu-{worker // 8}") for worker in range(10_000)]
    analysis, _ = train(on(range(56, 64), compute=2), workers=10_000, steps=MIN_STEPS, facts=facts)
    (finding,) = analysis.recent_findings()
    assert (finding.cause, finding.workers, finding.node) == ("compute", tuple(range(56, 64)), "gpu-7")


def test_heavy_stage_and_slow_worker_of_a_pipeline_are_told_apart():
    facts = [WorkerFacts(stage=worker // 2) for worker in range(8)]
    bubble = on(None, exchange=1)
    (stage,) = train(both(bubble, on({6, 7}, compute=1.6)), workers=8, facts=facts)[0].overall_findings()
    assert (stage.cause, stage.stage, stage.workers) == ("uneven_stages", 3, (6, 7))
    assert found(train(both(bubble, on({6}, compute=1.6)), workers=8, facts=facts)[0].overall_findings()) == {
        "compute": [6]
    }


@pytest.mark.parametrize(
    ("parts", "cause"),
    [
        ({"compute": 1.5}, "compute"),
        ({"data": 0.5}, "data"),
        ({"between": 0.5}, "between_steps"),
        ({"exchange": 0.22}, "communication"),
    ],
)
def test_slowdown_of_all_has_its_start_and_phase(parts, cause):
    analysis, seconds = train(lambda step, worker, rng: parts if step >= 110 else {}, steps=400)
    for findings in (analysis.recent_findings(), analysis.overall_findings()):
        assert found(findings) == {cause: []}
        assert 110 <= findings[0].since_step <= 130
        assert f"since step {findings[0].since_step}, " in findings[0].evidence
    assert analysis.overall_findings()[0].cost == pytest.approx(1 - train()[1] / seconds, abs=0.05)


@pytest.mark.parametrize("hiccup", [{"exchange": 5}, {"compute": 6}])
def test_one_hiccup_is_no_slowdown(hiccup):
    analysis, _ = train(lambda step, worker, rng: {"exchange": 0.12} | (hiccup if step == 300 else {}), steps=320)
    assert analysis.overall_findings() == analysis.recent_findings() == []


def test_loading_stage_of_a_pipeline_is_no_slow_machine():
    facts = [WorkerFacts(stage=worker // 2) for worker in range(4)]
    assert found(train(on({0, 1}, data=0.5), facts=facts)[0].overall_findings()) == {"data": []}


def test_slow_worker_that_finishes_last_is_no_slowdown_of_all():
    analysis, _ = train(on({1}, compute=3), in_lockstep=False)
    for step in range(200, 260):
        analysis.add(step, {1: Work(0.3)})
    assert [finding.workers for finding in analysis.overall_findings()] == [(1,)]


def test_growing_inputs_are_no_slowdown():
    analysis, _ = train(lambda step, worker, rng: {"size": 128, "compute": 2} if step >= 100 else {})
    assert analysis.overall_findings() == []


def test_recovered_worker_leaves_the_recent_findings_only():
    steps = 200 + int(1.2 * WINDOW_SECONDS / 0.1)
    analysis, _ = train(lambda step, worker, rng: {"compute": 2} if worker == 1 and step < 200 else {}, steps=steps)
    assert analysis.recent_findings() == []
    assert found(analysis.overall_findings()) == {"compute": [1]}


def test_too_few_steps_give_no_finding():
    assert train(on({1}, compute=9), steps=MIN_STEPS - 1)[0].overall_findings() == []
    assert found(train(on({1}, compute=9), steps=MIN_STEPS)[0].overall_findings()) == {"compute": [1]}


def test_worker_that_nobody_waits_for_costs_only_its_own_share():
    (finding,) = train(on({1}, compute=2), in_lockstep=False)[0].overall_findings()
    assert (finding.cause, finding.workers) == ("compute", (1,))
    assert finding.cost == pytest.approx(0.5 / 4, abs=0.01)


@pytest.mark.parametrize(
    ("machine", "evidence", "advice"),
    [
        (WorkerFacts(throttled=0.8), "the CPU limit throttles it in 80% of", "Raise the pod's CPU limit"),
        (WorkerFacts(gpu_clock=705, gpu_limits=("heat",)), "the GPU is held at 705 MHz by heat", "cooling"),
        (WorkerFacts(throttled=0.01), "(2.0 times as long)", "To tell which"),
        (WorkerFacts(cpu=CpuUse(8, waiting=0.16)), "it waits for a CPU for 16%", "To tell which"),
        (WorkerFacts(cpu=CpuUse(8, waiting=0.4)), "it waits for a CPU for 40%", "what else runs on the node"),
    ],
)
def test_machine_evidence_changes_the_advice(machine, evidence, advice):
    (finding,) = train(on({1}, compute=2), workers=2, facts=[WorkerFacts(), machine])[0].overall_findings()
    assert evidence in finding.evidence
    assert advice in finding.advice


@pytest.mark.parametrize(
    ("own", "other", "ending"),
    [
        (900, 1700, "held at 900 MHz by its power limit, while the others run at 1700 MHz"),
        (1650, 1700, "(2.0 times as long)"),
        (1700, 1650, "(2.0 times as long)"),
        (900, None, "(2.0 times as long)"),
    ],
)
def test_power_limit_is_blamed_only_for_a_lower_clock(own, other, ending):
    facts = [WorkerFacts(gpu_clock=clock, gpu_limits=("its power limit",)) for clock in (other, own)]
    (finding,) = train(on({1}, compute=2), workers=2, facts=facts)[0].overall_findings()
    assert finding.evidence.endswith(ending)
    assert ("power limit" in finding.advice) == ("power limit" in ending)


@pytest.mark.parametrize(
    ("workers", "words"),
    [
        ([2], "worker-2"),
        ([3, 1], "worker-1 and worker-3"),
        ([0, 1, 3], "worker-0, worker-1 and worker-3"),
        (range(8, 16), "workers 8-15"),
        (range(0, 4000, 2), "2,000 workers"),
    ],
)
def test_workers_are_named_in_few_words(workers, words):
    assert names(workers) == words


def test_one_fast_worker_does_not_make_the_others_slow():
    assert train(on({0}, compute=0.88))[0].overall_findings() == []


def test_one_slow_worker_among_many_independent_ones_is_named_at_its_small_cost():
    (finding,) = train(on({5}, compute=2), workers=16, in_lockstep=False)[0].overall_findings()
    assert (finding.workers, finding.cost) == ((5,), pytest.approx(0.5 / 16, abs=0.01))


def line(number, part="step", activity="operator", call=""):
    return CodeLine(StepPart(part), Activity(activity), SourceLocation("train.py", number, "main"), call)


def spends(part, activity, workers=None, since=0, slow_machine=None, call=""):
    """Return a training whose model is on line 1, and in which these workers spend as long again on line 7."""

    def parts(step, worker, rng):
        factor = 2 if worker == slow_machine else 1
        extra = factor * (step >= since and (workers is None or worker in workers))
        times = {"compute": factor + extra} if part == "step" else {"compute": factor, part: extra}
        return times | {"lines": {line(1): factor} | ({line(7, part, activity, call): extra} if extra else {})}

    return parts


@pytest.mark.parametrize(
    ("script", "cause", "workers", "number", "advice"),
    [
        (spends("step", "script"), "script", (), 7, ""),
        (spends("step", "writing"), "script", (), 7, "less often"),
        (spends("step", "launching"), "script", (), 7, ""),
        (spends("step", "python_loop"), "script", (), 7, "whole tensors"),
        (spends("between", "python_loop"), "script", (), 7, "whole tensors"),
        (spends("between", "script"), "between_steps", (), 7, ""),
        (spends("between", "evaluating"), "between_steps", (), 7, "Evaluate less often"),
        (spends("data", "idle_loader"), "data", (), 7, ""),
        (spends("between", "script", {0}), "between_steps", (0,), 7, "background"),
        (spends("step", "script", {0}), "script", (0,), 7, "less often"),
        (spends("step", "operator", {0}), "script", (0,), 7, "less often"),
        (spends("step", "model_call", {0}), "compute", (0,), 7, "in this call"),
        (spends("step", "operator", slow_machine=2), "compute", (2,), None, "To tell which"),
        (spends("data", "fetching"), "data", (), 7, "Set the DataLoader's num_workers"),
        (spends("data", "awaiting_loader"), "data", (), 7, "Raise the DataLoader's num_workers"),
        (spends("data", "starting_loader"), "data", (), 7, "persistent_workers"),
        (spends("between", "starting_loader"), "data", (), 7, "persistent_workers"),
        (spends("collection", "script", call="gc.collect"), "garbage_collection", (), 7, "Remove this call"),
        (spends("step", "anomaly_detection"), "settings", (), None, "detect_anomaly"),
        (spends("step", "compiling"), "settings", (), 7, "recompiles"),
    ],
)
def test_sampled_slowdown_gets_its_line_cost_and_advice(script, cause, workers, number, advice):
    analysis, _ = train(script, steps=60, facts=[WorkerFacts(cpu=CpuUse(8), free_cpus=7)] * 4)
    for (finding,) in (analysis.overall_findings(), analysis.recent_findings()):
        assert (finding.cause, finding.workers, finding.location and finding.location.line) == (cause, workers, number)
        assert finding.cost == pytest.approx(0.5, abs=0.05)
        assert advice in finding.advice if advice else finding.advice == ""


@pytest.mark.parametrize(("part", "activity"), [("step", "operator"), ("between", "operator"), ("step", "model_call")])
def test_honest_work_is_no_finding(part, activity):
    assert train(spends(part, activity))[0].overall_findings() == []


def test_new_collective_gets_its_own_times_and_not_those_of_all_waits():
    def parts(step, worker, rng):
        waits = {CodeLine(StepPart.WAIT, Activity.OPERATOR): 0.5, line(20, "wait", "collective"): 2.0 * (step >= 100)}
        return {"exchange": sum(waits.values()), "lines": {line(1): 1.0, **waits}}

    collectives, *others = train(parts)[0].overall_findings()
    times = re.search(r"own collectives takes (\S+) ms per step instead of (\S+) ms", collectives.evidence)
    assert [float(each) for each in times.groups()] == pytest.approx([200, 0], abs=10)
    assert (collectives.location.line, [each.since_step for each in others if each.since_step]) == (20, [])


def test_call_in_the_model_that_blocks_longer_on_one_worker_is_named():
    def parts(step, worker, rng):
        lines = {line(1): 1.0, line(7, activity="model_call"): 2.0 if worker == 1 else 0.5}
        return {"compute": sum(lines.values()), "lines": lines}

    (finding,) = train(parts)[0].overall_findings()
    assert (finding.cause, finding.workers, finding.location.line) == ("compute", (1,), 7)
    assert "in this call" in finding.advice


def test_no_worker_is_blamed_if_another_computes_on_a_side_stream():
    def parts(step, worker, rng):
        lines = {line(1): 0.5, line(7, "wait", "stream"): 0.5} if worker == 1 else {line(1): 1.0}
        return {"compute": lines[line(1)], "lines": lines}

    (finding,) = train(parts, workers=2)[0].overall_findings()
    assert (finding.cause, finding.workers, finding.advice) == ("unknown", (), "")
    assert "other streams" in finding.evidence


def test_slow_machine_stays_one_although_its_script_line_is_slower_too():
    findings = train(spends("step", "script", slow_machine=2))[0].overall_findings()
    assert found(findings) == {"compute": [2], "script": []}
    assert sum(finding.cost for finding in findings) == pytest.approx(0.75, abs=0.05)


@pytest.mark.parametrize("activity", ["script", "operator"])
def test_slow_period_names_the_line_that_is_new(activity):
    (finding,) = train(spends("step", activity, since=100))[0].overall_findings()
    assert (finding.cause, finding.location.line, finding.since_step) == ("script", 7, 100)
    assert finding.cost == pytest.approx(1 / 3, abs=0.05)


@pytest.mark.parametrize(
    ("slow", "facts", "cause", "advice"),
    [
        (healthy, {"cpu": CpuUse(2, 6, 1, 0.3, 0.6)}, "settings", "fewer workers"),
        (healthy, {"cpu": CpuUse(8, 4, 8, 0.3, 0.6)}, "settings", "threads to 2"),
        (on(None, exchange=1), {"script": ScriptSetup(exchanges=4)}, "settings", "DDP model's no_sync"),
        (on(None, exchange=1), {"script": ScriptSetup(backward_passes=4)}, "communication", "more accumulation"),
        (on(None, link=1), {"script": ScriptSetup(pod_senders=4)}, "communication", "reduceInPod, so that the 4"),
        (spends("data", "starting_loader"), {"script": ScriptSetup(has_persistent_loader=True)}, "data", "once"),
        (on(None, collection=1), {"script": ScriptSetup(collects_together=True)}, "garbage_collection", "Raise"),
        (lengths, {}, "uneven_batches", "a sampler"),
        (lengths, {"script": ScriptSetup(shards_data=True)}, "uneven_batches", "lengths=..."),
    ],
)
def test_advice_fits_the_settings(slow, facts, cause, advice):
    (finding,) = train(slow, facts=[WorkerFacts(**facts)] * 4)[0].overall_findings()
    assert finding.cause == cause
    assert advice in finding.advice


def test_samples_of_one_of_ten_thousand_workers_stay_bounded_and_keep_their_time():
    limit = samples.limit_for(10_000)
    kept = WorkerSamples(limit)
    slow = Stack(("main", "slow"))
    for number in range(10, 1000):
        kept.add(Samples(1, 2.0, {line(7): 1.0, line(number): 1.0}, {slow: 1.0, Stack(("main", str(number))): 1.0}))
    assert max(len(kept.whole.lines), len(kept.whole.stacks)) <= limit == samples.MIN_ENTRIES
    assert kept.lines(is_recent=False)[line(7)] == kept.whole.divided_stacks()[slow] == 1.0


@pytest.mark.parametrize(
    ("free", "unit", "gain"),
    [(1.0, 0.1, 0.46), (0.6, 0.1, 0.36), (0.1, 0.1, None), (None, 0.1, None), (1.0, 0.003, None)],
)
def test_loader_processes_are_advised_only_where_they_can_help(free, unit, gain):
    facts = [WorkerFacts(cpu=CpuUse(2), free_cpus=free)]
    (finding,) = train(spends("data", "fetching"), 1, unit=unit, facts=facts)[0].overall_findings()
    assert finding.gain == pytest.approx(gain, abs=0.02)
    assert ("This can save about" in finding.advice) is (free == 0.6)
    assert ("no CPU is free" in finding.evidence) is (free == 0.1)


@pytest.mark.parametrize("every", [2, 4, 5, 20])
def test_periodic_rollouts_get_no_advice(every):
    def parts(step, worker, rng):
        rollout = every * (step % every == 0)
        return {"between": rollout, "lines": {line(1): 1, line(7, "between"): rollout}}

    assert train(parts)[0].overall_findings() == []


def test_steadily_growing_step_time_is_reported_with_its_phase():
    analysis, seconds = train(lambda step, *_: {"compute": 1 + step / 100, "backward": step / 100}, steps=400)
    (finding,) = analysis.overall_findings()
    assert finding.evidence.startswith("compute grows steadily")
    assert finding.evidence.endswith("mostly in the backward pass")
    assert finding.cost == pytest.approx(1 - train()[1] / seconds, abs=0.05)


def test_mostly_slow_pipeline_stage_is_not_blamed_because_it_may_be_waiting():
    facts = [WorkerFacts(stage=worker // 4) for worker in range(8)]
    analysis, _ = train(on({0, 5, 6, 7}, compute=2), workers=8, facts=facts)
    assert found(analysis.overall_findings()) == {"compute": [0], "unknown": []}


def test_no_machine_is_blamed_if_waits_cannot_be_measured():
    facts = [WorkerFacts(blind_spot="some waits are not timed")] * 4
    (finding,) = train(on({0, 1, 3}, compute=2), facts=facts)[0].overall_findings()
    assert (finding.cause, finding.workers) == ("unknown", ())
    assert finding.evidence.endswith("some waits are not timed")


@pytest.mark.parametrize(
    ("activity", "words"),
    [("collective", "script's own collectives"), ("shards", "model's shards"), ("stream", "other streams")],
)
def test_other_collectives_are_not_the_exchange_of_gradients(activity, words):
    (finding,) = train(on(None, exchange=1, lines={line(1): 1, line(7, "wait", activity): 1}))[0].overall_findings()
    assert (finding.cause, finding.location.line, finding.advice) == ("communication", 7, "")
    assert words in finding.evidence


def test_any_trace_of_anomaly_detection_is_a_finding():
    lines = {line(1): 0.98, line(1, activity="anomaly_detection"): 0.02}
    assert found(train(on(None, lines=lines))[0].overall_findings()) == {"settings": []}


def test_slow_machine_stays_one_in_a_script_that_mostly_blocks():
    def parts(step, worker, rng):
        model = 1.0 if worker == 1 else 0.05
        return {"compute": 1 + model, "lines": {line(1): model, line(7, activity="script"): 1.0}}

    assert found(train(parts)[0].overall_findings()) == {"compute": [1], "script": []}


@pytest.mark.parametrize(("slow_line", "cause"), [(7, "compute"), (9, "script")])
def test_throttled_worker_is_a_slow_machine_unless_it_runs_other_code(slow_line, cause):
    def parts(step, worker, rng):
        slow = {line(slow_line, activity="script"): 4.0} if worker == 1 else {}
        lines = {line(7, activity="script"): 1.0} | slow
        return {"compute": sum(lines.values()), "lines": lines}

    facts = [WorkerFacts(throttled=0.8 if worker == 1 else 0.0) for worker in range(4)]
    assert found(train(parts, facts=facts)[0].overall_findings()[:1]) == {cause: [1]}
