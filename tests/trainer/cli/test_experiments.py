"""The options for experiments: arguments that replace others, a base manifest, a branch, and a ranked list."""

import json
import os
from pathlib import Path

import pytest
import yaml

from paceline import cli
from paceline.base.manifest import arguments
from paceline.client import pod_settings
from tests.trainer.cli.test_past_runs import FIRST, SECOND, resource_of, store

BASE = """
metadata: {labels: {team: speech}}
spec:
  runPolicy: {backoffLimit: 100, noProgressSeconds: 5}
  workers:
    replicas: 4
    template:
      spec:
        nodeSelector: {pool: h100}
        tolerations: [{key: pool, operator: Exists}]
        containers:
          - name: trainer
            image: example/team:2
            env: [{name: NCCL_DEBUG, value: WARN}, {name: SEED, value: "1"}]
            resources: {limits: {memory: 64Gi, nvidia.com/gpu: 8}}
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KUBECONFIG", os.devnull)
    Path("train.py").touch()
    Path("base.yaml").write_text(BASE)


@pytest.fixture
def dry_run(capsys):
    def run(options, *words):
        assert cli.main(["submit", "--dry-run", *options.split(), *words]) == 0, capsys.readouterr()
        return yaml.safe_load(capsys.readouterr().out)

    return run


@pytest.mark.parametrize(
    ("earlier", "given", "expected"),
    [
        ("--lr 0.1 --steps 5", "--lr 0.2", "--steps 5 --lr 0.2"),
        ("--lr=0.1 --fast", "--lr 0.2 --fast", "--lr 0.2 --fast"),
        ("--config a --config b", "--config c", "--config a --config b --config c"),
        ("--set a=1 --set b=2", "--set b=3", "--set a=1 --set b=3"),
        ("--set a=1", "--set b=3", "--set a=1 --set b=3"),
        ("--options a=1 b=2", "--options a=3", "--options a=1 b=2 --options a=3"),
        ("--config-name a lr=1", "lr=2", "--config-name a lr=2"),
        ("--shift -1 --name a", "--shift=-2 --name c", "--shift=-2 --name c"),
        ("optimizer.lr=0.1 +seed=1", "optimizer.lr=0.2 +seed=2", "optimizer.lr=0.2 +seed=2"),
        ("+seed=1", "seed=2", "+seed=1 seed=2"),
        ("--layers 1 2", "--layers 3 4 5", "--layers 3 4 5"),
        ("--lr 0.1 data.txt", "--lr 0.2", "--lr 0.1 data.txt --lr 0.2"),
        ("data.txt", "data.txt --log_dir b", "data.txt data.txt --log_dir b"),
    ],
)
def test_argument_that_is_given_again_replaces_the_scripts_own(earlier, given, expected):
    launcher = ["torchrun", "--log_dir", "a", "train.py"]
    assert arguments.replaced([*launcher, *earlier.split()], given.split()) == [*launcher, *expected.split()]


def test_options_lie_over_the_base_and_the_base_over_the_defaults(dry_run):
    Path("pyproject.toml").write_text('[tool.paceline]\nbase = "base.yaml"')
    plain = dry_run("train.py")
    assert (plain["spec"]["workers"]["replicas"], pod_settings.trainer_of(plain)["image"]) == (4, "example/team:2")
    assert plain["spec"]["runPolicy"] == {"backoffLimit": 100, "noProgressSeconds": 5}

    document = dry_run("--workers 1 --gpus 2 --env SEED=7 --image mine -l a=b --keep-progress -- torchrun train.py")
    trainer = pod_settings.trainer_of(document)
    assert (document["spec"]["workers"]["replicas"], trainer["image"]) == (1, "mine")
    assert (trainer["command"], document["metadata"]["labels"]) == (
        ["torchrun", "train.py"],
        {"team": "speech", "a": "b"},
    )
    assert {each["name"]: each["value"] for each in trainer["env"]} == {"NCCL_DEBUG": "WARN", "SEED": "7"}
    assert trainer["resources"] == {"limits": {"memory": "64Gi", "nvidia.com/gpu": 2}}
    workers = pod_settings.workers_of(document)
    assert [each["key"] for each in workers["tolerations"]] == ["nvidia.com/gpu", "pool"]
    assert (workers["nodeSelector"], document["spec"]["runPolicy"]["backoffLimit"]) == ({"pool": "h100"}, 100)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("spec: {runPolicy: {backofLimit: 1}}", "backoffLimit"),
        ("spec: {workers: {template: {spec: {nodeSelecter: {a: b}}}}}", "nodeSelecter"),
        (
            "spec: {workers: {template: {spec: {containers: [{name: trainer, args: [x]}]}}}}",
            "cannot set the workers' args",
        ),
        ("spec: {workers: {template: {spec: {containers: [{image: x}]}}}}", "name"),
        ("spec: [1]", "spec"),
        ("spec: {}\n---\nspec: {}", "holds several objects"),
        ("", "is empty"),
    ],
)
def test_wrong_base_is_named_with_its_fault(paceline, text, problem):
    Path("base.yaml").write_text(text)
    output = paceline("submit", "train.py", "--dry-run", "--base", "base.yaml", code=2)
    assert output.startswith("base.yaml")
    assert problem in output


def test_branch_has_a_new_name_the_new_arguments_and_the_projects_variables(tmp_path, dry_run, paceline):
    resource = resource_of(FIRST, "--lr", "0.1", HF_TOKEN="planted0Secret9Value7x")
    store(tmp_path / "runs", resource)
    Path("pyproject.toml").write_text('[tool.paceline]\nenv = {HF_TOKEN = "again", OTHER = "1"}')
    assert "is not a run with --keep-progress" in paceline("submit", "--branch", "runs/aaaaaaaa", code=2)

    resource["metadata"]["uid"] = SECOND
    resource["spec"]["runPolicy"] = {"keepProgress": True, "suspend": True}
    pod_settings.add_volume(resource, "team:/data")
    store(tmp_path / "runs", resource)
    document = dry_run("--branch runs/bbbbbbbb@20 --workers 3 -- --lr 0.2")
    trainer = pod_settings.trainer_of(document)
    assert trainer["command"] == ["python", "train.py", "--lr", "0.2"]
    assert trainer["env"] == [{"name": "HF_TOKEN", "value": "again"}]
    assert document["metadata"]["name"].startswith("test-")
    assert document["spec"]["runPolicy"]["branch"] == {
        "run": SECOND,
        "name": "test (bbbbbbbb)",
        "step": 20,
        "differences": [
            "--lr: 0.2 instead of 0.1",
            "spec.workers.replicas: 3 instead of 1",
            "env[HF_TOKEN]: given again",
        ],
    }
    private = dry_run("--branch runs/bbbbbbbb --env PIN=4321 --secret wandb")
    assert "4321" not in str(private["spec"]["runPolicy"])
    store(
        tmp_path / "runs",
        resource | {"metadata": resource["metadata"] | {"uid": "c" + SECOND[1:]}, "spec": private["spec"]},
    )
    assert dry_run("--from runs/cbbbbbbb --env PIN=4321")["spec"]["runPolicy"]["branch"]["run"] == SECOND
    assert "needs another name" in paceline("submit", "--branch", "runs/bbbbbbbb", "--name", "test", code=2)
    assert "cannot be combined" in paceline("submit", "--branch", "runs/bbbbbbbb", "--resume", code=2)


def test_list_filters_sorts_and_shows_the_arguments_that_differ(tmp_path, paceline):
    runs = {
        "1": ("0.1", {"eval_loss": 5.17, "eval_accuracy": 0.2}, 7.172),
        "2": ("0.3", {"eval_loss": 4.99, "eval_accuracy": 0.3}, 7.179),
        "3": ("9", {"eval_loss": None}, 1.0),
        "4": ("0.2", {}, 3.0),
        "5": ("0.5", {"eval_loss": 0.1}, 0.1),
    }
    for number, (rate, reported, loss) in runs.items():
        resource = resource_of(number + FIRST[1:], "--steps", "9", f"--lr={rate}")
        resource["metadata"]["labels"] = {"sweep": "other" if number == "5" else "rates"}
        store(tmp_path / "runs", resource)
        for file in (tmp_path / "runs/test/record").glob(f"{number}*.json"):
            stored = json.loads(file.read_text())
            stored["summary"] |= {"reported": reported, "loss": loss}
            if number == "1":  # As in a summary of release 0.6.0.
                del stored["summary"]["labels"], stored["summary"]["command"]
            file.write_text(json.dumps(stored))

    def order(*options):
        return "".join(run["id"][0] for run in json.loads(paceline("list", "runs", "-o", "json", *options)))

    assert order("--sort", "loss") == "52143"
    assert order("--sort", "eval_accuracy", "--reverse", "-l", "sweep=rates")[:2] == "21"
    head, first, *others = paceline("list", "runs", "-l", "sweep=rates", "--sort", "loss", "--arguments").splitlines()
    assert (head.split()[-1], "--steps" in head) == ("--lr", False)
    assert ("4.99 (eval)" in first, first.split()[-1]) == (True, "0.3")
    assert "not finite (eval)" in others[2]
    assert "use one of loss, step" in paceline("list", "runs", "--sort", "eval_los", code=2)
