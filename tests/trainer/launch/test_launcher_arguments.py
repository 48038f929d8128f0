"""A launcher in a worker's command runs its script as that worker, and `$(RANK)` is expanded for each process."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from paceline.launch.other_launchers import launcher_arguments
from paceline_core.errors import UsageError
from paceline_core.lifecycle import command_variables
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest import validation
from paceline_core.manifest.pod_template import expanded
from paceline_operator.objects.pods import PodBuilder, Subject
from tests.support.runs import command, environment, manifest, write
from tests.support.trainer.ring import launch

PYTORCHJOB = "--nnodes=$(WORLD_SIZE) --nproc_per_node=1 --node_rank=$(RANK) --master_addr=$(MASTER_ADDR) --master_port=$(MASTER_PORT)"


def worker(replicas: int = 2, processes: int = 2) -> ProcessSettings:
    spec = validation.training(manifest(["python"], "AllReduce", replicas, processes=processes)).spec
    return replace(launch(Role.WORKER), spec=spec)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("train.py --nnodes 9", [sys.executable, "train.py", "--nnodes", "9"]),
        (
            "--nnodes 2 --nproc_per_node 2 --node_rank 1 --rdzv_backend c10d --rdzv_id 7 -m a.b x",
            [sys.executable, "-m", "a.b", "x"],
        ),
        ("--standalone --nproc-per-node=4 --no-python ./train x", ["./train", "x"]),
        ("--nnodes=4 --nproc-per-node=2 train.py", [sys.executable, "train.py"]),
        ("--nnodes= --nproc-per-node=gpu train.py", [sys.executable, "train.py"]),
    ],
)
def test_torchrun_command_is_reduced_to_its_script(arguments: str, expected: list[str]) -> None:
    script = launcher_arguments.of_torchrun(arguments.split(), worker())
    assert script.command == expected
    assert script.warnings == []


def test_single_process_torchrun_runs_with_a_warning() -> None:
    (warning,) = launcher_arguments.of_torchrun(["--nnodes=1", "--nproc_per_node=1", "a.py"], worker()).warnings
    assert warning.endswith("make this a job of 4")


@pytest.mark.parametrize(
    "flags", ["--nnodes=3", "--nproc_per_node=8", "--nnodes=2 --nproc_per_node=1", "--nnodes=x", "--nproc_per_node=0"]
)
def test_counts_that_contradict_the_manifest_are_rejected(flags: str) -> None:
    with pytest.raises(UsageError, match=r"spec\.workers\.replicas"):
        launcher_arguments.of_torchrun([*flags.split(), "train.py"], worker())


def test_ignored_torchrun_flags_name_the_manifest_field() -> None:
    restarts, elastic = launcher_arguments.of_torchrun(["--max-restarts=5", "--nnodes=1:4", "a.py"], worker()).warnings
    assert "spec.runPolicy.backoffLimit" in restarts
    assert "spec.workers.replicas" in elastic


def test_legacy_launcher_passes_the_local_rank() -> None:
    assert launcher_arguments.of_torchrun(["a.py"], worker(), is_legacy=True).command[1:] == ["a.py", "--local-rank=0"]


@pytest.mark.slow
def test_accelerate_passes_on_its_settings(tmp_path: Path) -> None:
    script = launcher_arguments.of_accelerate(
        ["--cpu", "--num_processes=4", "--mixed_precision=bf16", "a.py"], worker()
    )
    assert script.command == [sys.executable, "a.py"]
    assert script.environment["ACCELERATE_MIXED_PRECISION"] == "bf16"
    assert script.environment["ACCELERATE_USE_CPU"] == "True"
    assert "MASTER_PORT" not in script.environment
    config = tmp_path / "config.yaml"
    config.write_text("{distributed_type: FSDP, num_processes: 8, fsdp_config: {fsdp_version: 2}}")
    script = launcher_arguments.of_accelerate([f"--config_file={config}", "a.py"], worker())
    assert script.environment["FSDP_VERSION"] == "2"
    assert "num_processes: 8" in script.warnings[0]
    with pytest.raises(UsageError, match="processesPerReplica"):
        launcher_arguments.of_accelerate(["--num_processes=8", "a.py"], worker())
    with pytest.raises(UsageError, match="use_deepspeed is not supported"):
        launcher_arguments.of_accelerate(["--use_deepspeed", "a.py"], worker())


SCRIPT = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(one := torch.ones(1))
print("RANK", dist.get_rank(), "OF", int(one), *sys.argv[1:])
dist.destroy_process_group()
"""
COMMANDS = {
    "pytorchjob-in-a-shell": ["sh", "-c", f"torchrun {PYTORCHJOB} train.py $(RANK) && true"],
    "module": ["python", "-u", "-m", "torch.distributed.run", "--nproc-per-node=2", "-m", "train", "$(RANK)"],
    "accelerate": ["accelerate", "launch", "--num_processes=2", "train.py", "$(RANK)"],
}


def run_command(tmp_path: Path, words: list[str]) -> "subprocess.CompletedProcess[str]":
    run = command(write(tmp_path, SCRIPT, manifest(words, "AllReduce")), tmp_path / "run")
    return subprocess.run(run, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True, timeout=230)


@pytest.mark.slow
@pytest.mark.real_start
@pytest.mark.parametrize("name", COMMANDS)
def test_pasted_launcher_trains_as_one_job(tmp_path: Path, name: str) -> None:
    done = run_command(tmp_path, COMMANDS[name])
    assert done.returncode == 0, done.stdout
    assert "RANK 0 OF 2 0" in done.stdout
    assert "RANK 1 OF 2 1" in done.stdout


@pytest.mark.slow
def test_rejected_launcher_fails_the_run(tmp_path: Path) -> None:
    assert run_command(tmp_path, ["torchrun", "--nproc_per_node=8", "train.py"]).returncode == 1
    error = json.loads((tmp_path / "run/result.json").read_text())["error"]
    assert error["message"].startswith("UsageError: torchrun --nproc-per-node=8 contradicts the manifest")


@pytest.mark.slow
def test_each_process_of_a_pod_gets_its_own_rank() -> None:
    training = manifest(["echo", "$(RANK)/$(WORLD_SIZE)", "$(PET_NODE_RANK)", "$$(RANK)"], "AllReduce", processes=2)
    training["metadata"] |= {"namespace": "default", "uid": "1"}
    [container] = PodBuilder(Subject.of(training), Role.WORKER, 0).pod(1)["spec"]["containers"]
    variables: dict[str, str] = {}
    for variable in container["env"]:  # This is what the kubelet does.
        variables[variable["name"]] = expanded(variable.get("value", ""), variables)
    words = [expanded(word, variables) for word in container["command"]]
    assert command_variables.TEMPLATES in variables
    done = subprocess.run(
        [sys.executable, *words[1:]], env=os.environ | variables, stdout=subprocess.PIPE, text=True, timeout=60
    )
    assert sorted(done.stdout.splitlines()) == ["2/4 1 $(RANK)", "3/4 1 $(RANK)"]


@pytest.mark.parametrize(("flags", "expected"), [("--nproc-per-node=2", ("0,1", "1")), ("", ("1", "0"))])
def test_multi_process_launcher_exposes_all_gpus(
    flags: str, expected: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"PACELINE_POD_DEVICES": "0,1", "CUDA_VISIBLE_DEVICES": "1", "LOCAL_RANK": "0"}.items():
        monkeypatch.setenv(name, value)
    variables = launcher_arguments.of_torchrun([*flags.split(), "a.py"], replace(worker(), ordinal=3)).environment
    assert (variables["CUDA_VISIBLE_DEVICES"], variables["LOCAL_RANK"]) == expected


@pytest.mark.parametrize(("host", "expected"), [("127.0.0.1", 4), ("a-ps-0.a.team.svc", 2)])
def test_workers_per_node_is_the_pod_or_the_local_run(host: str, expected: int) -> None:
    assert replace(worker(), servers=(f"{host}:7070",)).workers_per_node == expected
