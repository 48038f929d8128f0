"""`paceline profile` and `paceline trace` reach a command's ranks through their pods."""

import base64
import json
import socket
import subprocess
import sys
from dataclasses import replace

import pytest

from paceline import cli
from paceline.client import kubectl
from paceline.diagnosis.observe import rank_pages, step_profiler
from paceline.diagnosis.probe.process_trace import ProcessTrace
from paceline.diagnosis.reports.sources import local_process
from paceline.launch.command.forwarded_pages import ForwardedPages
from paceline.launch.local import ports
from paceline_core.lifecycle import signatures
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import TrainingSpec
from tests.support.runs import LONGEST_SECONDS, command_manifest, environment, eventually
from tests.trainer.cli.test_profile import marked_steps, names_in
from tests.trainer.launch.command.test_runs import script, start

RESOURCE = "/apis/paceline.dev/v1alpha1/namespaces/team/distributedtrainings/test"
UNSIGNED = f"id={'0' * 32}&steps=1"
UNTIL_STOPPED = """
def rank(number):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    stop = torch.zeros(1)
    while not stop:
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        time.sleep(0.05)
        dist.all_reduce(stop := torch.tensor([float(os.path.exists("stop"))]))
"""


@pytest.fixture(scope="module")
def actions():
    trace = ProcessTrace("worker-3", 0.0)
    trace.step(1, [("forward", 1.0)], 2.0)
    served = {3: rank_pages.serve(trace, step_profiler.StepProfiler(key="key")), 4: ports.unused_port()}
    pages = ForwardedPages(served.copy)
    pages.offset = 2.5
    return pages.actions()


def test_pod_lists_its_ranks_and_adds_its_clock_offset(actions):
    assert actions["/trace"]("") == actions["/profile"]("") == {"ranks": [3, 4]}
    trace = actions["/trace"]("rank=3")
    assert (trace["replica"], trace["offset"], len(trace["spans"])) == ("worker-3", 2.5, 1)


@pytest.mark.parametrize("query", ["rank=2", "rank=x", UNSIGNED, "rank=3", "rank=3&id=1", "rank=3&a\nb"])
def test_invalid_query_is_refused_and_the_rank_keeps_serving(actions, query):
    with pytest.raises(ValueError, match=r"invalid query|JSON|Expecting"):
        actions["/profile"](query)
    assert actions["/profile"](f"rank=3&{UNSIGNED}")["error"] == step_profiler.UNSIGNED


def test_rank_that_has_exited_gives_no_answer(actions):
    with pytest.raises(ConnectionError):
        actions["/trace"]("rank=4")


def traced_workers(file):
    events = json.loads(file.read_text())["traceEvents"]
    with_phases = {event["pid"] for event in events if event["name"] == "backward"}
    return [each["args"]["name"] for each in events if each["name"] == "process_name" and each["pid"] in with_phases]


def has_traced(url, rank):
    return rank in local_process.get(url)["ranks"] and local_process.get(url, query=f"rank={rank}")["spans"]


def await_steps(urls):
    """Wait until both ranks of each pod have made a step."""

    def have_stepped():
        try:
            return all(has_traced(url, 2 * pod + each) for pod, url in enumerate(urls) for each in range(2))
        except local_process.NoAnswer:
            return False

    eventually(have_stepped)


def check_profile(file):
    names = names_in(file.read_text())
    assert (len(marked_steps(names)), names.count("aten::linear")) == (4, 3)


@pytest.mark.slow
def test_ranks_of_a_local_run_are_profiled_and_traced(tmp_path, capsys):
    run = tmp_path / "run"
    workers = [f"worker-{rank}" for rank in range(4)]
    with start(tmp_path, *script(tmp_path, UNTIL_STOPPED), options=["--workers=2"]) as process:
        try:
            eventually((run / "endpoints.json").exists)
            pods = json.loads((run / "endpoints.json").read_text())["metrics"]
            await_steps([pods[pod].replace("metrics", "trace") for pod in workers[:2]])
            assert cli.main(["profile", str(run), "3", "--steps", "3"]) == 0
            assert cli.main(["profile", str(run), "4"]) == 2
            assert "name one from worker-0 to worker-3" in capsys.readouterr().err
            url = pods["worker-1"].replace("metrics", "profile")
            assert local_process.get(url, query=f"rank=3&{UNSIGNED}")["error"] == step_profiler.UNSIGNED
            assert cli.main(["trace", str(run), "-o", str(tmp_path / "running.json")]) == 0
        finally:
            (tmp_path / "stop").touch()
        output, _ = process.communicate(timeout=LONGEST_SECONDS)
    assert process.returncode == 0, output
    check_profile(run / "profile-worker-3.json")
    assert cli.main(["trace", str(run)]) == 0
    assert traced_workers(tmp_path / "running.json") == traced_workers(run / "trace.json") == workers


@pytest.mark.slow
def test_ranks_of_a_pod_are_profiled_with_the_trainings_key(tmp_path, monkeypatch, capsys):
    training = command_manifest(list(script(tmp_path, UNTIL_STOPPED))) | {"status": {"phase": "Running"}}
    training["metadata"]["uid"] = "12345678"
    training["spec"]["workers"]["replicas"] = 1
    training["spec"]["workers"]["template"]["spec"]["containers"][0]["image"] = "image"
    secret = {"data": {signatures.SECRET_ITEM: base64.b64encode(b"key").decode()}}
    address = f"127.0.0.1:{ports.unused_port()}"

    def get(_, path, seconds=None):
        if "/proxy/" not in path:
            return training if path == RESOURCE else secret
        page, _, query = path.partition("/pods/test-worker-0:9090/proxy/")[2].partition("?")
        try:
            return local_process.get(f"http://{address}/{page}", query=query)
        except local_process.NoAnswer as error:
            raise kubectl.KubectlError("", str(error)) from None

    monkeypatch.setattr(kubectl.Kubectl, "get", get)
    monkeypatch.chdir(tmp_path)
    assert cli.main(["profile", "test", "-n", "team"]) == 2
    assert "the pod of worker-0: test-worker-0 does not answer" in capsys.readouterr().err
    with socket.socket() as coordinator:  # It refuses connections, because a pod's pages need none.
        coordinator.bind(("127.0.0.1", 0))
        spec = TrainingSpec.model_validate(training["spec"])
        settings = ProcessSettings(Role.WORKER, 0, "test", "0" * 32, spec, (ports.address(coordinator),))
        settings = replace(settings, metrics=address, rendezvous=f"127.0.0.1:{ports.unused_port()}")
        variables = settings.to_environment() | {signatures.KEY_VARIABLE: "key", "PACELINE_LOOPBACK": "1"}
        command = [sys.executable, "-m", "paceline.entrypoint", sys.executable, "train.py"]
        with subprocess.Popen(command, env=environment() | variables) as pod:
            try:
                await_steps([f"http://{address}/trace"])
                assert cli.main(["profile", "test", "worker-1", "-n", "team", "--steps", "3"]) == 0
                assert cli.main(["trace", "test", "-n", "team"]) == 0
                secret["data"] = {}
                assert cli.main(["profile", "test", "-n", "team"]) == 2
                assert "not signed with the training's key" in capsys.readouterr().err
            finally:
                pod.terminate()
    check_profile(tmp_path / "test-profile-worker-1.json")
    assert traced_workers(tmp_path / "test-trace.json") == ["worker-0", "worker-1"]
