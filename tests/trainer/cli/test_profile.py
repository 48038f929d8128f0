"""`paceline profile` records a worker's next steps, and never harms its training."""

import base64
import gzip
import json
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
import yaml

from paceline import cli
from paceline.cli import profile_command
from paceline.client import kubectl
from paceline.diagnosis.observe import step_profiler
from paceline.diagnosis.observe.step_profiler import StepProfiler
from paceline.diagnosis.reports.sources import local_process
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.http_pages import serve
from paceline_core.lifecycle import signatures
from paceline_core.modes import MODES
from paceline_core.reporting import profiling
from paceline_core.spec import Level
from tests.support.run_builders import a_status, serving
from tests.support.runs import LONGEST_SECONDS, command, environment, eventually, manifest, write

pytestmark = pytest.mark.slow  # The first use of torch.profiler imports the compiler.

KEY = signatures.profile_key("signing key")
OTHER = f"id={signatures.profile_id(KEY, '0' * 16)}"
RESOURCE = "/apis/paceline.dev/v1alpha1/namespaces/team/distributedtrainings/test"


class Worker:
    """A worker on virtual time, whose training runs `work` whenever the command sleeps."""

    def __init__(self):
        self.now = 0.0
        self.number = 0
        self.model = torch.nn.Linear(2, 2)
        self.profiler = StepProfiler(self.monotonic, KEY)
        self.work = self.step

    def monotonic(self):
        return self.now

    def sleep(self, _):
        self.now += 1
        self.work()

    def step(self):
        self.model(torch.ones(1, 2)).sum().backward()
        self.number += 1
        self.profiler.step_ended(self.number)


@pytest.fixture(scope="module")
def web():
    server = serve("127.0.0.1:0", metrics.of_worker("t", 0, Level.DETAILED), {})
    yield server
    server.shutdown()
    server.server_close()


@pytest.fixture
def worker(web, tmp_path, monkeypatch):
    """The only worker of the local run in the folder `run`."""
    worker = Worker()
    web.actions = {"/profile": worker.profiler.answer}
    worker.web = web
    worker.url = f"http://127.0.0.1:{web.server_address[1]}"
    monkeypatch.setattr(profile_command, "time", worker)
    monkeypatch.chdir(tmp_path)
    with serving({"/status": (200, a_status())}) as server:
        (tmp_path / "run").mkdir()
        (tmp_path / "run/manifest.yaml").write_text(yaml.safe_dump(manifest(["python"], workers=1)))
        endpoints = {"status": f"{server}/status", "metrics": {"worker-0": f"{worker.url}/metrics"}}
        (tmp_path / "run/endpoints.json").write_text(json.dumps(endpoints | {"profile_key": KEY}))
        yield worker
    worker.profiler.close()
    assert not is_recording()


def is_recording():
    return torch.autograd._profiler_enabled()


def names_in(trace):
    return [event["name"] for event in json.loads(trace)["traceEvents"]]


def marked_steps(names):
    return sorted(int(name.split()[-1]) for name in names if name.startswith("end of step "))


def test_trace_holds_the_requested_steps(worker, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(profiling, "PART_BYTES", 4096)
    worker.step()
    assert not is_recording()
    assert cli.main(["profile", "run", "--steps", "3"]) == 0
    names = names_in((tmp_path / "run/profile-worker-0.json").read_text())
    assert marked_steps(names) == [2, 3, 4, 5]
    assert names.count("aten::linear") == 3
    output = capsys.readouterr()
    assert "run/profile-worker-0.json: 3 of 3 steps of worker-0" in output.out
    assert "worker-0: recording step 2 of 3" in output.err
    assert "worker-0: downloading part 2 of" in output.err
    assert cli.main(["profile", "run", "0", "-o", "again.json.gz"]) == 0
    assert names_in(gzip.decompress((tmp_path / "again.json.gz").read_bytes())).count("aten::linear") == 5


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--steps", "0"], "--steps must be from 1 to 100"),
        (["--steps", "101"], "--steps must be from 1 to 100"),
        (["worker-7"], "has no worker worker-7"),
        (["ps-0"], "has no worker ps-0"),
        (["-o", "missing/trace.json"], "there is no folder missing"),
    ],
)
def test_bad_arguments_are_refused_before_recording(worker, capsys, arguments, message):
    assert cli.main(["profile", "run", *arguments]) == 2
    assert message in capsys.readouterr().err
    assert worker.number == 0


def test_second_profile_waits_for_a_killed_command_to_expire(worker, capsys):
    worker.profiler.answer(f"{OTHER}&steps=100")
    worker.step()
    assert cli.main(["profile", "run"]) == 2
    assert "another profile is running" in capsys.readouterr().err
    worker.step()
    assert is_recording(), "the refused command has not ended the other"
    worker.now += profiling.ABANDONED_SECONDS + 1
    assert cli.main(["profile", "run"]) == 0


def test_ctrl_c_stops_the_recording_at_the_next_step(worker, tmp_path):
    def interrupted():
        worker.step()
        raise KeyboardInterrupt

    worker.work = interrupted
    assert cli.main(["profile", "run"]) == 130
    assert is_recording()
    worker.step()
    assert not is_recording()
    assert not list(tmp_path.glob("run/profile*"))
    worker.work = worker.step
    assert cli.main(["profile", "run"]) == 0


def test_worker_that_makes_no_step_times_out(worker, capsys):
    worker.work = lambda: None
    assert cli.main(["profile", "run", "--timeout", "5"]) == 2
    assert "worker-0: made no optimizer step in 5 s" in capsys.readouterr().err
    worker.step()
    assert not is_recording()


@pytest.mark.parametrize("wait", [0, 100], ids=["recording", "scheduled"])
def test_script_that_profiles_itself_is_left_alone(worker, capsys, wait):
    with torch.profiler.profile(
        schedule=torch.profiler.schedule(wait=wait, warmup=1, active=9), acc_events=True
    ) as own:
        own.step()
        assert cli.main(["profile", "run"]) == 2
        assert is_recording() == (wait == 0)
    assert "the script uses torch.profiler itself" in capsys.readouterr().err
    assert cli.main(["profile", "run"]) == 0


def test_profiler_that_the_script_starts_later_takes_over(worker):
    worker.profiler.answer(f"{OTHER}&steps=5")
    worker.step()
    with torch.profiler.profile(acc_events=True) as own:
        worker.step()
        worker.step()
    assert [event.name for event in own.events()].count("aten::linear") == 2
    assert "the script uses torch.profiler itself" in worker.profiler.answer(f"{OTHER}&steps=5")["error"]


def test_error_of_the_profiler_reaches_the_command_and_not_the_script(worker, monkeypatch, capsys):
    monkeypatch.setattr(step_profiler.tempfile, "tempdir", "missing")
    assert cli.main(["profile", "run"]) == 2
    assert "torch.profiler failed: FileNotFoundError" in capsys.readouterr().err


def test_oversized_trace_is_refused(worker, monkeypatch, capsys):
    monkeypatch.setattr(profiling, "MAX_BYTES", 100)
    assert cli.main(["profile", "run"]) == 2
    assert "record fewer steps" in capsys.readouterr().err


@pytest.mark.parametrize("evaluates", [False, True])
def test_recording_stops_at_its_time_limit(worker, monkeypatch, capsys, evaluates):
    def work():
        if not is_recording():
            return worker.step()
        eventually(lambda: len(hooks) > before)
        if not evaluates:
            return worker.step()
        with torch.no_grad():
            return worker.model(torch.ones(2))

    hooks = torch.nn.modules.module._global_forward_pre_hooks
    before = len(hooks)
    monkeypatch.setattr(profiling, "MAX_SECONDS", 0)
    worker.work = work
    assert cli.main(["profile", "run"]) == 0
    output = capsys.readouterr()
    assert f"{0 if evaluates else 1} of 5 steps" in output.out
    assert "stopped at its time limit" in output.err
    assert len(hooks) == before


def test_time_limit_stops_a_compiled_evaluation_without_compiling_again(worker):
    class Block(torch.nn.Sequential):
        def forward(self, inputs):
            return self[0](inputs).relu()

    graphs = []
    block = Block(torch.nn.Linear(2, 2))
    block.compile(backend=lambda graph, _: graphs.append(graph) or graph.forward, fullgraph=True)
    evaluate = torch.no_grad()(block.__call__)
    block(torch.ones(2))
    evaluate(torch.ones(2))
    worker.profiler.answer(f"{OTHER}&steps=5")
    worker.step()
    worker.profiler._mark_overdue()
    block(torch.ones(2))
    assert is_recording()
    evaluate(torch.ones(2))
    assert not is_recording()
    assert len(graphs) == 2


def test_worker_rests_for_ten_times_its_export(worker, monkeypatch, capsys):
    def slow_export(profiler):
        worker.now += 2
        return export(profiler)

    export = step_profiler._export
    monkeypatch.setattr(step_profiler, "_export", slow_export)
    for _ in range(2):
        assert cli.main(["profile", "run", "--steps", "1", "--timeout", "5"]) == 0
    assert "because it has just been profiled" in capsys.readouterr().err
    assert worker.number == 2 + 20 + 1


def test_command_outlasts_a_silent_worker_but_not_the_training(worker, tmp_path, monkeypatch, capsys):
    def silent(*_, **__):
        raise TimeoutError

    def work():
        worker.step()
        if worker.number == 1:
            monkeypatch.setattr(local_process._OPENER, "open", silent)
        if worker.number == 4:
            (tmp_path / "run/result.json").write_text('{"result": "Succeeded"}')

    worker.work = work
    assert cli.main(["profile", "run"]) == 2
    assert "the training ended before the profile was complete" in capsys.readouterr().err
    assert worker.number == 4
    assert cli.main(["profile", "run"]) == 2
    assert capsys.readouterr().err.endswith("is not running, so it has no profile\n")


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        ("", {}),
        ("id=1&steps=1", {}),
        (f"{OTHER}&steps=0", {}),
        (f"{OTHER}&steps=101", {}),
        (f"{OTHER}&steps=1", {"Sec-Fetch-Site": "cross-site"}),
    ],
)
def test_invalid_request_starts_nothing(worker, query, headers):
    with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
        local_process._OPENER.open(urllib.request.Request(f"{worker.url}/profile?{query}", headers=headers))
    refusal.value.close()
    worker.step()
    assert not is_recording()


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        ([], "an invalid answer"),
        ({"state": "done", "parts": 10**6}, "an invalid answer"),
        ({"state": "done", "parts": 1, "data": "not gzip"}, "an invalid trace"),
        ({"state": "failed", "error": "\x1b[2J"}, "?[2J"),
    ],
)
def test_invalid_answer_is_refused(worker, capsys, answer, message):
    worker.web.actions = {"/profile": lambda _: answer}
    assert cli.main(["profile", "run"]) == 2
    assert message in capsys.readouterr().err


def cluster_training():
    return manifest(["python"], "AllReduce", workers=2, processes=2)


@pytest.mark.parametrize("route", ["proxy", "port-forward"])
def test_worker_in_a_cluster_is_profiled_with_get_requests(worker, tmp_path, monkeypatch, route):
    def get(_, path, seconds=None):
        if path == RESOURCE:
            return cluster_training()
        if path == "/api/v1/namespaces/team/secrets/test-tls-":
            return {"data": {signatures.SECRET_ITEM: base64.b64encode(b"signing key")}}
        page, _, query = path.partition("?")
        assert page == "/api/v1/namespaces/team/pods/test-worker-1:9091/proxy/profile"
        if route != "proxy":
            raise kubectl.KubectlError("Forbidden", "cannot get pods/proxy")
        return worker.profiler.answer(query)

    @contextmanager
    def forwarding(_, namespace, pod, port, own):
        assert (namespace, pod, port) == ("team", "test-worker-1", 9091)
        yield SimpleNamespace(port=worker.web.server_address[1])

    monkeypatch.setattr(kubectl.Kubectl, "get", get)
    monkeypatch.setattr(kubectl.Kubectl, "forward", forwarding)
    assert cli.main(["profile", "test", "worker-3", "-n", "team"]) == 0
    assert names_in((tmp_path / "test-profile-worker-3.json").read_text()).count("aten::linear") == 5


def test_user_who_may_not_read_the_secret_starts_no_profile(worker, monkeypatch, capsys):
    def get(_, path, seconds=None):
        if "/secrets/" in path:
            raise kubectl.KubectlError("Forbidden", "cannot get secrets")
        return cluster_training() if path == RESOURCE else worker.profiler.answer(path.partition("?")[2])

    monkeypatch.setattr(kubectl.Kubectl, "get", get)
    assert cli.main(["profile", "test", "-n", "team"]) == 2
    assert "as a user who may get the training's Secret" in capsys.readouterr().err
    worker.step()
    assert not is_recording()


def test_forked_process_records_nothing(worker):
    worker.profiler.answer(f"{OTHER}&steps=1")
    worker.step()
    with torch.multiprocessing.get_context("fork").Pool(1) as pool:
        assert "aten::ones" not in pool.apply(recorded_operations)


def recorded_operations():
    torch.ones(1)
    return [event.name() for event in torch.autograd._disable_profiler().events()]


SCRIPT = """
import os, time, torch
import torch.distributed as dist

model = torch.nn.Linear(4, 4)
{setup}
done = False
while not done:
    optimizer.zero_grad()
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    open("stepping-" + os.environ["PACELINE_ORDINAL"], "w").close()
    time.sleep(0.05)
    done = {mean} > 0
"""
STOP = "float(os.path.exists('stop'))"
OPTIMIZER = "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)"
NATIVE = {
    "DDP": "model = torch.nn.parallel.DistributedDataParallel(model)",
    "FSDP2": "from torch.distributed.fsdp import fully_shard; fully_shard(model)",
}


def script_for(kind):
    if kind in NATIVE:
        setup = f"dist.init_process_group('gloo'); {NATIVE[kind]}; {OPTIMIZER}"
        return SCRIPT.format(setup=setup, mean=f"(dist.all_reduce(stop := torch.tensor({STOP})) or stop)")
    setup = f"import paceline; {OPTIMIZER}; paceline.distribute(model, optimizer)"
    return SCRIPT.format(setup=setup, mean=f"paceline.mean({STOP})")


@pytest.mark.sweep_except("AllReduce")
@pytest.mark.parametrize("kind", [*MODES, *NATIVE])
def test_running_training_is_profiled_and_succeeds(tmp_path, kind):
    file = write(tmp_path, script_for(kind), manifest(["python", "train.py"], "AllReduce" if kind in NATIVE else kind))
    with (tmp_path / "output").open("w") as output:
        process = subprocess.Popen(
            command(file, tmp_path / "run"), cwd=tmp_path, env=environment(), stdout=output, stderr=output
        )
    try:
        eventually(lambda: (tmp_path / "stepping-1").exists() or process.poll() is not None)
        assert cli.main(["profile", str(tmp_path / "run"), "worker-1", "--steps", "3"]) == 0
        # The script ends during this second recording.
        url = json.loads((tmp_path / "run/endpoints.json").read_text())["metrics"]["worker-1"].replace(
            "metrics", "profile"
        )
        assert local_process.get(url, query=f"{OTHER}&steps=100")["error"] == step_profiler.UNSIGNED
        key = json.loads((tmp_path / "run/endpoints.json").read_text())["profile_key"]
        query = f"id={signatures.profile_id(key, '0' * 16)}&steps=100"
        eventually(lambda: local_process.get(url, query=query)["state"] == "recording")
    finally:
        (tmp_path / "stop").touch()
        code = process.wait(LONGEST_SECONDS)
    assert code == 0, (tmp_path / "output").read_text()
    names = names_in((tmp_path / "run/profile-worker-1.json").read_text())
    assert len(marked_steps(names)) == 4
    assert names.count("aten::linear") == 3


@pytest.mark.real_start
def test_command_does_not_import_torch():
    code = "import sys, paceline.cli.profile_command, paceline.client.selection; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
