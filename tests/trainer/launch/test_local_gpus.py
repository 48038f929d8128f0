"""A local run divides the machine's GPUs and CPUs as pods would have them."""

from contextlib import closing
from pathlib import Path

import pytest

from paceline.launch.local.preflight import Request
from paceline.launch.local.run_processes import RunProcesses
from paceline.launch.other_launchers import launcher_arguments
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest import validation
from tests.support.runs import command_manifest, manifest


@pytest.fixture
def environment_of(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")

    def environment(document, worker):
        request = Request(Path("job.yaml"), "", validation.training(document), tmp_path)
        with closing(RunProcesses(request, 0o022)) as processes:
            return dict(processes._plan(Role.WORKER, worker).environment)

    return environment


def test_torchrun_gets_all_gpus_of_its_pod(environment_of, monkeypatch):
    own = environment_of(manifest(["torchrun"], "AllReduce", workers=2, processes=2), 3)
    assert (own["CUDA_VISIBLE_DEVICES"], own["LOCAL_RANK"]) == ("7", "0")
    for name, value in own.items():
        monkeypatch.setenv(name, value)
    script = launcher_arguments.of_torchrun(["--nproc-per-node=2", "train.py"], ProcessSettings.from_environment(own))
    assert (script.environment["CUDA_VISIBLE_DEVICES"], script.environment["LOCAL_RANK"]) == ("6,7", "1")


def test_command_gets_its_share_of_the_gpus(environment_of):
    own = environment_of(command_manifest(["torchrun"], workers=2), 1)
    assert (own["CUDA_VISIBLE_DEVICES"], own["PET_NPROC_PER_NODE"], own["WORLD_SIZE"]) == ("6,7", "2", "2")


@pytest.mark.parametrize("document", [command_manifest(["torchrun"], 5), manifest(["python"], "AllReduce", 5)])
def test_workers_that_share_a_gpu_are_separate_hosts_for_nccl(environment_of, monkeypatch, document):
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "eth7")
    first, last = environment_of(document, 0), environment_of(document, 4)
    assert first["CUDA_VISIBLE_DEVICES"] == last["CUDA_VISIBLE_DEVICES"] == "4"
    assert first["NCCL_HOSTID"] != last["NCCL_HOSTID"]
    assert first["NCCL_SOCKET_IFNAME"] == "eth7"


def test_workers_with_their_own_gpus_keep_nccls_fast_transports(environment_of):
    assert not {"NCCL_HOSTID", "NCCL_NET"} & environment_of(command_manifest(["torchrun"], 4), 0).keys()


@pytest.mark.parametrize(("own", "expected"), [("5", "5"), ("", "2"), (None, "2")])
def test_threads_are_the_users_or_a_share_of_the_cpu_quota(environment_of, monkeypatch, own, expected):
    monkeypatch.setattr("paceline.base.cgroups.cpu_limit", lambda _: 6.5)  # For two workers and the coordinator.
    monkeypatch.delenv("OMP_NUM_THREADS")
    if own is not None:
        monkeypatch.setenv("OMP_NUM_THREADS", own)
    assert environment_of(manifest(["python"], "AllReduce", workers=2), 0)["OMP_NUM_THREADS"] == expected
