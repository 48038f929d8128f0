"""Whole local runs: straggler detection, replay, Ctrl-C and a killed runner."""

import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

from paceline.launch.processes.orphan_killer import members
from paceline_core.lifecycle import limits
from paceline_core.modes import MODES
from tests.support.runs import Run, command, environment, manifest, write
from tests.support.seeds import is_sweep
from tests.support.trainer.runs import Running, gone, script


@pytest.mark.slow
@pytest.mark.exclusive
def test_asynchronous_slow_worker_is_slow_and_stale(run: Run) -> None:
    server = {"strategy": "Asynchronous", "asynchronous": {"maxStaleness": 100}}
    outcome = run(script(120, 0.01), "--slow", "worker-2=30ms", workers=4, parameterServer=server)
    assert outcome.code == 0, outcome.output
    assert outcome.result["verdict"] is None
    assert [w["verdicts"] for w in outcome.result["workers"]] == [[], [], ["slow", "stale"], []]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", MODES)
@pytest.mark.exclusive
@pytest.mark.scalable
def test_healthy_training_has_no_straggler(run: Run, strategy: str) -> None:
    """In CI it takes as many steps as the training in which a straggler is named."""
    outcome = run(script(200 if is_sweep() else 120, 0.03), strategy=strategy, workers=4)
    assert outcome.code == 0, outcome.output
    assert outcome.result["verdict"] is None
    assert [w["verdicts"] for w in outcome.result["workers"]] == [[], [], [], []]


@pytest.mark.slow
@pytest.mark.exclusive
def test_stale_rejections_hit_mostly_the_slow_worker(run: Run) -> None:
    server = {"replicas": 2, "strategy": "Asynchronous", "asynchronous": {"maxStaleness": 9, "onStale": "NextBatch"}}
    outcome = run(script(150, 0.02), "--slow", "worker-3=10x", workers=4, parameterServer=server)
    assert outcome.code == 0, outcome.output
    rejected = {w["worker"]: w["rejected_by_reason"] for w in outcome.result["workers"]}
    assert rejected[3].get("stale", 0) > 5
    others = sum(rejected[w].get("stale", 0) for w in (0, 1, 2))  # one may be held up once
    assert rejected[3]["stale"] > 4 * others


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 2])
def test_replay_of_a_changed_script_names_the_extra_step(run: Run, servers: int) -> None:
    spec = {"workers": 2, "servers": servers, "strategy": "Asynchronous", "gradients": {"timeoutSeconds": 3600}}
    first = run(script(20, 0), **spec)
    again = run(script(21, 0), "--replay", str(first.folder), **spec)
    assert again.code == 1
    assert re.search(r"step 21 of worker-\d is not in the recorded run", again.output), again.output


@pytest.mark.slow
def test_run_folder_is_complete_and_phases_add_up(run: Run) -> None:
    outcome = run(script(40, 0.005), workers=2, servers=2)
    assert outcome.code == 0, outcome.output
    names = {p.name for p in outcome.folder.iterdir()}
    assert names >= {"manifest.yaml", "logs", "steps.csv", "arrivals-ps-0.csv", "weights.safetensors", "result.json"}
    header, *rows = (outcome.folder / "steps.csv").read_text().splitlines()
    columns = header.split(",")
    assert len(rows) == 80
    for row in rows:
        value = dict(zip(columns, row.split(","), strict=True))
        phases = sum(float(value[c]) for c in columns[columns.index("data") : columns.index("learning_rate")])
        assert abs(phases - float(value["wall"])) < 0.02 * float(value["wall"])
        assert value["loss"]


@pytest.mark.slow
def test_value_from_variables_keep_their_local_value(tmp_path: Path) -> None:
    document = manifest(["python", "train.py"], workers=1)
    secret = {"secretKeyRef": {"name": "tokens", "key": "hub"}}
    document["spec"]["workers"]["template"]["spec"]["containers"][0]["env"] = [
        {"name": "TOKEN", "valueFrom": secret},
        {"name": "OTHER_TOKEN", "valueFrom": secret},
        {"name": "GIVEN", "value": "by the file"},
        {"name": "EMPTY"},
    ]
    shown = "import os; print([os.environ.get(n) for n in ('TOKEN', 'OTHER_TOKEN', 'GIVEN', 'EMPTY')])\n"
    file = write(tmp_path, shown + script(1, 0), document)
    ours = {"TOKEN": "mine", "GIVEN": "not this", "EMPTY": "nor this"}
    done = subprocess.run(
        command(file, tmp_path / "run"),
        cwd=tmp_path,
        env=environment() | ours,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert "[worker-0] ['mine', None, 'by the file', '']" in done.stdout, done.stdout + done.stderr
    assert "ignored in a local run: valueFrom of the variables TOKEN, OTHER_TOKEN" in done.stdout


GRANDCHILD = "import subprocess, sys; subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(300)'], start_new_session=True)\n"


@pytest.mark.slow
def test_no_process_outlives_a_killed_runner(tmp_path: Path) -> None:
    running = Running(tmp_path, GRANDCHILD + script(100_000, 0.01))
    running.wait_for('"loss": 0')
    training_id = running.training_id()
    assert len(members(training_id)) >= 5  # server, 2 workers, 2 grandchildren
    running.process.kill()
    running.process.wait()
    gone(training_id)
    assert running.process.stdout
    running.process.stdout.close()


@pytest.mark.slow
@pytest.mark.parametrize("times", [1, 2])
def test_ctrl_c_stops_all_processes(tmp_path: Path, times: int) -> None:
    running = Running(tmp_path, script(100_000, 0.01))
    running.wait_for('"loss": 0')
    training_id = running.training_id()
    for _ in range(times):
        running.process.send_signal(signal.SIGINT)
        time.sleep(limits.SAME_ORDER_SECONDS)  # one that comes sooner is taken for the first
    assert running.process.wait(timeout=30) == 130
    gone(training_id)
    assert running.process.stdout
    assert '"result": "Interrupted"' in running.process.stdout.read()
    running.process.stdout.close()
    assert (running.folder / "weights.safetensors").exists() or times == 2


@pytest.mark.slow
def test_metrics_are_served_by_each_process(tmp_path: Path) -> None:
    running = Running(tmp_path, script(100_000, 0.01))
    running.wait_for('"step": 2')
    try:
        pages = {}
        for name, url in running.urls.items():
            with urllib.request.urlopen(url, timeout=5) as answer:
                pages[name] = answer.read().decode()
        assert 'paceline_server_gradients_applied_total{server="0",training="test",worker="1"}' in pages["ps-0"]
        assert "paceline_server_worker_lag_seconds_total" in pages["ps-0"]
        assert 'paceline_server_worker_staleness_steps{server="0",training="test",worker="1"} 0.0' in pages["ps-0"]
        assert 'paceline_server_round_duration_seconds_count{server="0",training="test"} 0.0' not in pages["ps-0"]
        assert 'paceline_worker_phase_seconds_total{phase="forward"' in pages["worker-1"]
        assert "paceline_worker_gradient_latency_seconds_bucket" in pages["worker-0"]
    finally:
        running.process.send_signal(signal.SIGINT)
        running.process.communicate(timeout=30)


def test_script_runs_standalone(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(script(3, 0) + "\nprint(paceline.world_size(), paceline.last_step())\n")
    variables = {k: v for k, v in os.environ.items() if not k.startswith("PACELINE")}
    done = subprocess.run(
        [sys.executable, "train.py"], cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60
    )
    assert done.stdout == "1 None\n", done.stderr
