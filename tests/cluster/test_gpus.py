"""The GPU examples in real pods, on the mock of CUDA. Only their image, their sizes and the mock's settings differ."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster import monitoring
from tests.cluster.conftest import (
    GPU,
    IMAGE,
    OWN_ONLY,
    ROOT,
    SETTINGS,
    Trainings,
    advertised_gpus,
    checkpoint_volume,
    container_of,
    example,
    images,
    install,
    wait_for,
)
from tests.cuda import mock
from tests.observability import dcgm
from tests.observability.prometheus import Api
from tests.observability.replay import recent, replayed
from tests.support.charts_monitoring import snippet
from tests.support.script_edits import edited

pytestmark = [pytest.mark.slow, pytest.mark.sweep, pytest.mark.exclusive, pytest.mark.timeout(1500), OWN_ONLY]
MOCK_IMAGE = "localhost/trainer-on-mock:1"
MOCK_FOLDER = Path("/opt/cuda-mock")
STEPS = 80  # With the slow device, this lasts long enough to delete a pod, and then to scrape a finding.
SIZES = ["--width=16", "--layers=1", "--batch-size=1", f"--steps={STEPS}"]
WORKERS = {"0", "1", "2", "3"}


def load_mock_image(folder: Path) -> None:
    """Add the mock to the trainer image. A container sees no GPU unless it sets CUDA_MOCK_DEVICES."""
    shutil.copytree(mock.build(), folder / "mock", symlinks=True, ignore=shutil.ignore_patterns("*.o"))
    variables = mock.variables(MOCK_FOLDER, {})
    del variables[mock.DEVICES], variables["CUDA_VISIBLE_DEVICES"]
    for name in ("PYTHONPATH", "LD_LIBRARY_PATH"):
        variables[name] += f"${{{name}:+:${name}}}"  # This appends the image's own value, if it has one.
    settings = " ".join(f"{name}={value}" for name, value in variables.items())
    (folder / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY mock {MOCK_FOLDER}\nENV {settings}\n")
    images("add", folder, MOCK_IMAGE)


@pytest.fixture(scope="module")
def prometheus(cluster: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    """A Prometheus that scrapes trainings, in a cluster with four GPUs and the mock's image."""
    load_mock_image(tmp_path_factory.mktemp("image"))
    monitoring.load_image()
    try:
        install(SETTINGS | snippet("values", "metrics.from"))
        with advertised_gpus(len(WORKERS)), monitoring.prometheus() as api:
            yield api
    finally:
        install(SETTINGS)


def on_mock(name: str, **settings: str) -> dict[str, Any]:
    """Return an example with a tiny model, and two mock GPUs in each worker pod."""
    manifest = example(name)
    small = {"requests": {"cpu": "50m", "memory": "256Mi"}, "limits": {"cpu": 2, "memory": "4Gi"}}
    trainer = container_of(manifest)
    trainer["image"] = MOCK_IMAGE
    trainer["command"] += SIZES
    trainer["resources"] = small | {"limits": small["limits"] | {GPU: 2}}
    trainer["env"] = [
        {"name": mock.DEVICES, "value": "2"},
        {"name": "CUDA_MOCK_ADDRESS", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
        *({"name": key, "value": value} for key, value in settings.items()),
    ]
    if servers := manifest["spec"].get("parameterServer"):
        servers["template"]["spec"]["containers"][0]["resources"] = small
    return manifest


def final_weights(trainings: Trainings, name: str) -> str:
    """Wait until the training has succeeded, and return the SHA-256 of its weights."""
    status = trainings.wait(name)
    log = trainings.kubectl("logs", f"{name}-worker-0", check=False)
    assert (status["phase"], status.get("step")) == ("Succeeded", STEPS), f"{status}\n{log}"
    (digest,) = re.findall(r"SHA-256 ([0-9a-f]{64})", log)
    return digest


@pytest.mark.parametrize(("name", "backend"), [("gpu-allreduce", "nccl"), ("gpu-parameter-server", "paceline")])
def test_gpu_example_survives_a_lost_pod_and_names_a_slow_device(
    prometheus: Api, trainings: Trainings, name: str, backend: str
) -> None:
    def series(metric: str, above: float = 0) -> list[dict[str, str]]:
        query = f'max_over_time({metric}{{namespace="{trainings.namespace}"}}[1h]) > {above}'
        return [labels for labels, _ in prometheus.ask(query)]

    trainings.apply(on_mock(name, CUDA_MOCK_SLOW_GPU=f"{name}-worker-1:0", CUDA_MOCK_SLOW_US="25000"))
    wait_for(lambda: trainings.status(name).get("step"), "the first steps")
    trainings.kubectl("delete", "pod", f"{name}-worker-1", "--grace-period=1", "--wait=false")
    disturbed = final_weights(trainings, name)
    status = trainings.status(name)
    assert [(failure["replica"], failure["reason"]) for failure in status["failures"]] == [("worker-1", "PodDeleted")]
    assert (status["attempt"], status["restarts"]) == (1, 0)

    devices = {(labels["worker"], labels["device"], labels["backend"]) for labels in series("paceline_worker_info")}
    assert devices == {(worker, "Mock GPU", backend) for worker in WORKERS}
    assert {labels["worker"] for labels in series("paceline_worker_gradient_latency_seconds_sum")} == WORKERS
    stragglers = series("paceline_server_straggler_cost_ratio", above=0.3)
    assert {(labels["worker"], labels["cause"]) for labels in stragglers} == {("2", "compute")}

    trainings.kubectl("delete", "dt", name, "--cascade=foreground")
    trainings.apply(on_mock(name))
    assert final_weights(trainings, name) == disturbed
    assert trainings.status(name)["failures"] == []


def test_dashboard_names_each_gpu_by_its_rank(prometheus: Api, trainings: Trainings, tmp_path: Path) -> None:
    manifest = on_mock("gpu-allreduce")
    container_of(manifest)["command"].append("--steps=100000")
    trainings.apply(manifest)
    query = f'paceline_worker_info{{namespace="{trainings.namespace}"}}'
    wait_for(lambda: len(prometheus.ask(query)) == len(WORKERS), "all workers to be scraped", 600)
    exported = []
    for ordinal in range(2):
        pod = f"gpu-allreduce-worker-{ordinal}"
        from_driver = "import torch; print(*torch.cuda._raw_device_uuid_nvml())"
        for index, uuid in enumerate(trainings.kubectl("exec", pod, "--", "python", "-c", from_driver).split()):
            exported += dcgm.gpu(uuid, index, trainings.namespace, pod, value=60 + 2 * ordinal + index)
    with replayed(tmp_path, [*recent(prometheus, 60), *exported]) as replay:
        page = replay.opened("training", namespace=trainings.namespace, training="gpu-allreduce")
        shown = {field.name: field.texts[-1] for field in page.panel("GPU temperature").fields}
    assert shown == {f"worker {rank}": f"6{rank} °C" for rank in WORKERS}


def test_command_example_resumes_to_torchruns_weights(prometheus: Api, trainings: Trainings) -> None:
    manifest = example("command")
    trainer = container_of(manifest)
    trainer |= {key: container_of(on_mock("gpu-allreduce"))[key] for key in ("image", "resources", "env")}
    # The tests' image has torch and the mock on its PYTHONPATH. The command still drops Paceline's hooks from it.
    trainer["command"][-1] = edited(trainer["command"][-1], {"PYTHONPATH=.": f"PYTHONPATH=.:{MOCK_FOLDER}:/opt/links"})
    with checkpoint_volume(trainings):
        trainings.apply(manifest)
        assert wait_for(lambda: trainings.status("command").get("slowestWorker"), "the straggler", 600) == "worker-3"
        trainings.kubectl("delete", "pod", "command-worker-1", "--grace-period=1", "--wait=false")
        status = trainings.wait("command")
    log = trainings.kubectl("logs", "command-worker-0")
    assert (status["phase"], status["attempt"], status["restarts"], status["ranks"]) == ("Succeeded", 1, 0, 4), log
    assert status["findings"][0]["workers"] == "worker-3"
    assert int(re.search(r"rank 0 resumes after step (\d+)", log)[1]) >= 20

    def series(metric: str) -> list[dict[str, str]]:
        query = f'max_over_time({metric}{{namespace="{trainings.namespace}"}}[1h]) > 0'
        return [labels for labels, _ in prometheus.ask(query)]

    assert {labels["worker"] for labels in series("paceline_worker_gradient_latency_seconds_sum")} == WORKERS
    assert {(labels["device"], labels["backend"]) for labels in series("paceline_worker_info")} == {
        ("Mock GPU", "nccl")
    }
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    control = [sys.executable, "-m", "tests.cuda", *torchrun, "--nproc-per-node=4", "-m", "paceline.examples.ddp"]
    digest = re.search(r"SHA-256 \w{64}", subprocess.check_output(control, cwd=ROOT, text=True))[0]
    assert digest in log
