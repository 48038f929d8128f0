"""`paceline submit` and the other cluster commands, as a user who has only a standard role in one namespace."""

import json
import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml
from safetensors.numpy import load_file

from tests.cluster.conftest import (
    OWN,
    OWN_ONLY,
    ROOT,
    Trainings,
    checkpoint_volume,
    inside,
    kubectl,
    training,
    wait_for,
)
from tests.support.script_edits import edited
from tests.support.wheels import write_requirements

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PAGE = (ROOT / "docs/submit.md").read_text()
# Each sample is added to the weight exactly once, so the result shows a lost or a repeated step.
SCRIPT = """
import os, sys, time
import torch, paceline
import helper

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model, optimizer = paceline.distribute(model, helper.Optimizer(model.parameters(), lr=1.0))
pause = 0 if paceline.completed_steps() else helper.FIRST_PAUSE
batches = paceline.shard(torch.utils.data.DataLoader(torch.arange(helper.STEPS + 0.0)))
for epoch in paceline.epochs(batches, 1):
    for x in batches:
        optimizer.zero_grad()
        (-model(x)).sum().backward()
        optimizer.step()
        time.sleep(pause)
print(helper.GREETING, "weight", int(model.weight.item()), sys.argv[1:])
os.makedirs("out")
open("out/note.txt", "w").write(helper.GREETING)
"""
HELPER = "from torch.optim import SGD as Optimizer\nGREETING = 'first'\nSTEPS = 5\nFIRST_PAUSE = 0\n"


@dataclass
class User:
    """Somebody in a project folder, with a kubeconfig of their own."""

    folder: Path
    kubeconfig: Path
    variables: dict[str, str] = field(default_factory=dict)

    def run(self, *command: str, code: int | None = 0) -> str:
        settings = [f"{name}={value}" for name, value in {"KUBECONFIG": self.kubeconfig, **self.variables}.items()]
        called = inside("env", *settings, *command)
        done = subprocess.run(called, cwd=self.folder, capture_output=True, text=True, timeout=400)
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done.stdout + done.stderr

    def paceline(self, words: str, code: int | None = 0) -> str:
        return self.run(sys.executable, "-P", "-m", "paceline.cli", *shlex.split(words), code=code)

    def is_refused(self, words: str, cause: str) -> None:
        (line,) = self.paceline(words, code=2).splitlines()
        assert cause in line


def a_user(trainings: Trainings, tmp_path: Path, name: str, role: str) -> User:
    """Return a user with one role, such as --clusterrole=edit, in a project with two modules."""
    trainings.kubectl("create", "serviceaccount", name)
    trainings.kubectl("create", "rolebinding", name, role, f"--serviceaccount={trainings.namespace}:{name}")
    config = json.loads(kubectl("config", "view", "--minify", "--flatten", "-o", "json"))
    config["users"][0]["user"] = {"token": trainings.kubectl("create", "token", name).strip()}
    config["contexts"][0]["context"]["namespace"] = trainings.namespace
    (tmp_path / f"{name}.kubeconfig").write_text(json.dumps(config))
    folder = tmp_path / name
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (folder / "helper.py").write_text(HELPER)
    return User(folder, tmp_path / f"{name}.kubeconfig")


@pytest.fixture
def user(trainings: Trainings, tmp_path: Path) -> User:
    return a_user(trainings, tmp_path, "alice", "--clusterrole=edit")


def final_weight(results: Path) -> float:
    return load_file(results / "weights.safetensors")["weight"].item()


def code_secrets(trainings: Trainings) -> list[str]:
    return re.findall(r"\S+-code-\S+", trainings.kubectl("get", "secrets", "-o", "name"))


def test_submit_follow_and_replace_a_project_folder(trainings: Trainings, user: User) -> None:
    helper = user.folder / "helper.py"
    helper.write_text(HELPER + "import tiny\nGREETING += f' {tiny.ANSWER}'\n")
    write_requirements(user.folder, "torch")  # pip must find the image's: there is no index.
    output = user.paceline("submit train.py --workers 1 --follow -- --note '$(HOME)'")
    assert "worker-0 | first 42 weight 10 ['--note', '$(HOME)']" in output
    assert "Succeeded: " in output
    (results,) = user.folder.glob("runs/train-*")
    assert (final_weight(results), (results / "out/note.txt").read_text()) == (10, "first 42")
    first = code_secrets(trainings)

    helper.write_text(edited(helper.read_text(), {"first": "second"}))
    user.is_refused("submit train.py", ":alice, Succeeded at step 5): choose another --name")
    assert "runs/" not in user.paceline("submit train.py --list-files")
    output = user.paceline("submit train.py --workers 1 --strategy Synchronous --follow --replace")
    assert "worker-0 | second 42 weight 10" in output
    (later,) = set(user.folder.glob("runs/train-*")) - {results}
    assert final_weight(later) == 10
    assert user.paceline("logs train --tail 1").count("\n") == 1
    assert re.search(r"train +Succeeded +\w{8} .* s +5 .* 1/1 ", user.paceline("list"))
    wait_for(lambda: first[0] not in code_secrets(trainings), "the first code to go with its training")
    assert len(code_secrets(trainings)) == 1


def page_commands() -> list[str]:
    return re.findall(r"^paceline (.*?) *(?:#.*)?$", PAGE, re.MULTILINE)


@OWN_ONLY
def test_submit_with_s3_checkpoints_resume_and_report(
    trainings: Trainings, user: User, store: dict[str, str], tmp_path: Path
) -> None:
    user.variables |= store
    (user.folder / "helper.py").write_text(HELPER + "STEPS = 300\nFIRST_PAUSE = 1\n")
    (user.folder / "pyproject.toml").write_text("[tool.paceline]\nworkers = 1\ncheckpoint-every = 2")
    user.is_refused("submit train.py --storage s3://other", "s3://other/train: there is no such bucket: create it")

    def documented(start: str) -> str:
        (words,) = (words for words in page_commands() if words.startswith(start))
        return user.paceline(words)

    documented("submit train.py --storage s3://")
    saved = wait_for(lambda: trainings.status("train").get("checkpoint", {}).get("step"), "a checkpoint")
    assert code_secrets(trainings) == []

    # A port-forward takes over whenever the proxy fails; this cluster enforces no NetworkPolicy that could block it.
    resources = "--resource=distributedtrainings.paceline.dev,pods,pods/portforward"
    trainings.kubectl("create", "role", "no-proxy", "--verb=get,create", resources)
    watcher = a_user(trainings, tmp_path, "bob", "--role=no-proxy")
    assert json.loads(watcher.paceline("top train -o json"))["status"]["version"] >= saved

    user.is_refused("submit train.py --storage s3://team --replace", "saves a checkpoint when it is replaced")
    documented("suspend")
    trainings.until("train", phase="Suspended")
    wait_for(lambda: not trainings.pods("train"), "the pods to go")
    (user.folder / "helper.py").write_text("raise SystemExit('the training must keep its own code')")
    documented("resume")
    assert f"first weight {sum(range(300))}" in documented("logs train --follow")
    assert trainings.status("train")["checkpoint"]["resumedFrom"] >= saved

    documented("delete")
    assert trainings.pods("train") == []
    user.is_refused("submit train.py --storage s3://team", "pass --resume to continue from there, or --fresh")
    results = user.folder / user.paceline("download train").splitlines()[-1].partition(":")[0]
    assert final_weight(results) == sum(range(300))
    assert sorted(path.name for path in results.iterdir()) == [".gitignore", "out", "weights.safetensors"]
    report = user.folder / documented("report s3://").partition(":")[0]
    assert "Succeeded" in report.read_text()
    assert "first weight" in (report.parent / "logs/worker-0.log").read_text()
    assert (report.parent / "steps.csv").read_text().splitlines()[-1].startswith("0,300,")

    owner = tmp_path / "objects/team/train/owner.json"
    owner.write_text(owner.read_text().replace(trainings.namespace, "x" * len(trainings.namespace)))
    fresh = "submit train.py --storage s3://team --fresh --queue none"  # It waits, and so saves nothing.
    user.is_refused(fresh, ":alice in namespace xxx")
    assert list((tmp_path / "objects/team/train").glob("step-*/*"))
    user.paceline(f"{fresh} --take-over")
    assert not list((tmp_path / "objects/team/train").glob("step-*/*"))


def with_volume(manifest: dict[str, Any]) -> dict[str, Any]:
    server = {"name": "server", "volumeMounts": [{"name": "work", "mountPath": "/work"}]}
    volumes = [{"name": "work", "persistentVolumeClaim": {"claimName": "checkpoints"}}]
    group = {"securityContext": {"fsGroup": 1000}}
    spec = manifest["spec"]
    spec["parameterServer"]["template"] = {"spec": {**group, "containers": [server], "volumes": volumes}}
    spec["workers"]["template"]["spec"] |= group
    spec["checkpoint"] = {"everySteps": 100, "to": "/work/saved"}
    return manifest


def test_submit_with_large_code_and_report_on_a_volume(trainings: Trainings, user: User) -> None:
    (user.folder / "helper.py").write_text(HELPER + "class Mine(Optimizer): pass\nOptimizer = Mine\n")
    (user.folder / "table.bin").write_bytes(os.urandom(13_000_000))
    manifest = with_volume(training("train", ["python", "train.py"], backoffLimit=0))
    manifest["spec"]["parameterServer"]["optimizers"] = ["helper:Mine"]
    (user.folder / "training.yaml").write_text(yaml.safe_dump(manifest))
    user.is_refused("submit training.yaml --code .", "its largest files are table.bin (13 MB), ")
    user.is_refused("submit training.yaml --code . --code-store pvc://checkpoints", "there is no volume claim")
    with checkpoint_volume(trainings):
        assert "first weight 10" in user.paceline(
            "submit training.yaml --code . --code-store pvc://checkpoints/code -f"
        )
        report = user.folder / user.paceline("report train").partition(":")[0]
        assert "Succeeded" in report.read_text()
        assert json.loads((report.parent / "status.json").read_text())["version"] == 5
        user.paceline("delete train")
        report = user.folder / user.paceline("report pvc://checkpoints/saved/train").partition(":")[0]
        assert (report.parent / "logs/ps-0.log").exists()
        *progress, error = user.paceline("report pvc://checkpoints/other", code=2).splitlines()
        assert progress in ([], ["reading pvc://checkpoints/other"])
        assert "pvc://checkpoints/other: has no saved report" in error


def test_follow_reports_a_failed_requirement(user: User) -> None:
    write_requirements(user.folder, "no-such-package")
    manifest = training("train", ["python", "train.py"], strategy="AllReduce", backoffLimit=0)
    (user.folder / "training.yaml").write_text(yaml.safe_dump(manifest))
    output = user.paceline("submit training.yaml --code . --follow", code=1)
    assert "worker-0 | ERROR: No matching distribution found for no-such-package" in output
    assert output.splitlines()[-1].startswith("Failed: ")


def test_script_under_a_quota_on_limits_fails_with_its_exception(trainings: Trainings, user: User) -> None:
    trainings.kubectl("create", "quota", "team", "--hard=limits.cpu=10,limits.memory=10Gi")
    wait_for(lambda: "limits.cpu" in trainings.kubectl("get", "quota", "-o", "jsonpath={..used}"), "the quota's usage")
    (user.folder / "train.py").write_text(
        "import os, time\nopen('log-' + os.environ['RANK'], 'w').close()\nif os.environ['RANK'] == '1':\n    import no_such_module\ntime.sleep(600)"
    )
    (user.folder / "table.bin").write_bytes(os.urandom(10_000_000))
    manifest = yaml.safe_load(
        user.paceline("submit train.py --cpus 300m --memory 1Gi --dry-run").partition("would send")[0]
    )
    manifest["spec"]["runPolicy"] = {"backoffLimit": 0}
    (user.folder / "training.yaml").write_text(yaml.safe_dump(manifest))
    output = user.paceline("submit training.yaml --code . --follow", code=1)
    assert "Failed: worker-1 ended with exit code 1: ModuleNotFoundError: No module named 'no_such_module'" in output
    assert list(user.folder.glob("runs/train-*/log-1")), output
    assert "import no_such_module" in user.paceline("logs train")
    output = user.paceline(
        "submit train.py --name typo --cpus 300m --memory 1Gi --image 'Not:An:Image' --follow", code=1
    )
    assert "typo cannot start: " in output


def test_bad_input_gets_a_one_line_error(trainings: Trainings, user: User, tmp_path: Path) -> None:
    viewer = a_user(trainings, tmp_path, "carol", "--clusterrole=view")
    assert "Forbidden" not in viewer.run("kubectl", "get", "all")
    viewer.is_refused("submit train.py", "you may not create distributedtrainings in namespace")
    user.is_refused("list -n default", "you may not list distributedtrainings in namespace default: choose another")
    user.is_refused("suspend other", "there is no training other in namespace")
    user.is_refused("submit train.py --queue 'no label'", "is invalid: metadata.labels")
    user.is_refused("submit train.py --secret token", "there is no Secret token in namespace")
    user.is_refused("submit train.py --volume data:/data", "there is no volume claim data in namespace")
    user.is_refused("submit train.py --storage pvc://team", "there is no volume claim team in namespace")
    user.is_refused("download train", "no record of its storage")
    user.is_refused("list --context other", "cannot locate context other")
    User(user.folder, tmp_path / "missing").is_refused("submit train.py", "no cluster is configured: set KUBECONFIG")
    assert code_secrets(trainings) == []
    if OWN:  # Only there can the test reach the folder behind a volume.
        check_private_file_is_left_alone(trainings, user)


def check_private_file_is_left_alone(trainings: Trainings, user: User) -> None:
    with checkpoint_volume(trainings) as volume:
        private = volume / "private"
        private.touch(mode=0o600)
        before = private.stat()
        user.is_refused("submit train.py --storage pvc://checkpoints/mine", "or pass --set-volume-group")
        assert (private.stat().st_mode, private.stat().st_gid) == (before.st_mode, before.st_gid)
        assert [path.name for path in volume.iterdir()] == ["private"]
        assert "there are no trainings" in user.paceline("list")
