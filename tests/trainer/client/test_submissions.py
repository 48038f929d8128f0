"""File selection and validation in `paceline submit`, without a cluster."""

import os
import shlex
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline import cli
from paceline.client import Script, code_delivery
from paceline.client.code_delivery import Archive
from paceline.client.code_files import CodeFiles
from paceline_core import modes, validation
from paceline_core.pod_template import expanded
from paceline_operator.objects import pods
from tests.support.runs import manifest


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with a script and a manifest, on a machine without kubectl."""
    folder = tmp_path / "project"
    write(folder, {"train.py": "", "training.yaml": yaml.safe_dump(manifest(["python", "train.py"]))})
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PATH", str(tmp_path / "empty"))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return folder


@pytest.mark.parametrize(
    ("files", "sent"),
    [
        (
            {".git/config": "", "sub/.git": "", ".env": "", "sub/.env.local": "", "prod.env": "", "env.py": ""},
            ["env.py"],
        ),
        ({"any/pyvenv.cfg": "", "any/lib/a.py": "", "conda/conda-meta/a": "", "__pycache__/a.pyc": ""}, []),
        ({"runs/a/manifest.yaml": "", "runs/a/endpoints.json": "", "k8s/manifest.yaml": ""}, ["k8s/manifest.yaml"]),
        ({".gitignore": "!.env\n", ".env": ""}, []),
        (
            {".gitignore": "*.pt\n!keep.pt\n/top\n", "a/b.pt": "", "keep.pt": "", "top": "", "a/top": ""},
            ["a/top", "keep.pt"],
        ),
        ({".gitignore": "data/\n!data/a\n", "data/a": "", "sub/data": ""}, ["sub/data"]),
        ({".gitignore": "*.log\n", "a/.gitignore": "!x.log\ny\n", "a/x.log": "", "a/y": "", "y": ""}, ["a/x.log", "y"]),
        ({"../.git/info/exclude": "a\n", "../.gitignore": "project/b\n", "a": "", "b": "", "c": ""}, ["c"]),
        ({"../.git/HEAD": "", "../.gitignore": "project/\n", "a": ""}, ["a"]),
        ({"../.gitignore": "a\n", "a": ""}, ["a"]),
    ],
)
def test_submit_skips_ignored_and_private_files(project: Path, files: dict[str, str], sent: list[str]) -> None:
    write(project, files)
    names = [name for name in CodeFiles.of(project).sizes if not name.endswith(".gitignore")]
    assert sorted(names) == sorted([*sent, "train.py", "training.yaml"])


def test_archive_is_reproducible_and_keeps_symlinks(project: Path, tmp_path: Path) -> None:
    write(tmp_path, {"keys/id": "secret"})
    (project / "keys").symlink_to(tmp_path / "keys")
    os.mkfifo(project / "pipe")
    files = CodeFiles.of(project)
    assert files.outside_links() == ["keys"]
    first = files.pack(tmp_path / "a.tar.gz", 10_000, "")
    os.utime(project / "train.py", (5, 5))
    assert files.pack(tmp_path / "b.tar.gz", 10_000, "") == first
    with tarfile.open(tmp_path / "a.tar.gz") as tar:
        assert {member.name: member.issym() for member in tar} == {
            "keys": True,
            "train.py": False,
            "training.yaml": False,
        }


def dry_run(words: str, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    assert cli.main(["submit", "--dry-run", *shlex.split(words)]) == 0
    return yaml.safe_load(capsys.readouterr().out)


def test_dry_run_prints_a_submittable_manifest(project: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = "--workers 8 --gpus 2 --memory 1Gi --env A=b=c --image mine:1 --queue team --priority high"
    document = dry_run(f"{project}/train.py {options} -- --workers 3 -- x", capsys)
    assert validation.training(document).spec.world_size == 16
    assert document["metadata"]["labels"] == {
        "kueue.x-k8s.io/queue-name": "team",
        "kueue.x-k8s.io/priority-class": "high",
    }
    assert code_delivery.trainer_of(document) == {
        "name": "trainer",
        "image": "mine:1",
        "command": ["python", "train.py", "--workers", "3", "--", "x"],
        "env": [{"name": "A", "value": "b=c"}],
        "resources": {"limits": {"nvidia.com/gpu": 2, "memory": "1Gi"}},
    }
    (project / "first.yaml").write_text(yaml.safe_dump(document))
    assert dry_run("first.yaml --code .", capsys) == document


@pytest.mark.parametrize("strategy", modes.names())
def test_submitted_script_accepts_every_strategy(strategy: str) -> None:
    assert validation.training(Script("a.py", workers=4, strategy=strategy).manifest()).spec.mode == strategy


@pytest.mark.parametrize(
    ("path", "name"), [("src/Train_GPT2.py", "train-gpt2"), ("01.py", "training-01"), ("模型.py", "training")]
)
def test_training_is_named_after_its_script(path: str, name: str) -> None:
    assert Script(path).manifest()["metadata"]["name"] == name


@pytest.mark.parametrize("text", ["$(RANK)", "$$", "a$b $(c) $$$"])
def test_script_arguments_are_not_expanded(text: str) -> None:
    assert expanded(code_delivery.trainer_of(Script("a.py", [text]).manifest())["command"][-1], {"RANK": "1"}) == text


@pytest.mark.parametrize(
    ("words", "files", "cause"),
    [
        ("submit missing.py", {}, "missing.py: there is no such script; check its path"),
        ("run missing.py", {}, "missing.py: there is no such script; check its path"),
        ("run train.py --workers 0", {}, "spec.workers.replicas"),
        ("run training.yaml --workers 2", {}, "--workers applies only to a script (.py); set it in training.yaml"),
        ("submit train.py", {".gitignore": "*.py"}, "train.py: would not be sent, because .gitignore excludes it"),
        ("submit train.py --code sub", {"sub/a": ""}, "give --code a folder that contains it"),
        ("submit training.yaml --code sub", {"sub/a": ""}, "there is no such script; check the manifest's command"),
        ("submit training.yaml --code nowhere", {}, "nowhere: there is no such folder"),
        ("submit train.py --code ..", {}, "includes your home folder"),
        ("submit train.py --name Big", {}, "metadata.name"),
        ("submit train.py --priority high", {}, "also give --queue"),
        ("submit train.py --dry-run --code-store /mnt", {}, "--code-store /mnt: use s3://BUCKET/PREFIX"),
        ("submit train.py --dry-run --code-store pvc://a/../b", {}, "use pvc://CLAIM/FOLDER"),
        (
            "submit train.py --dry-run",
            {"a": os.urandom(1_500_000).hex(), "b": "b" * 2000},
            "largest files are a (3 MB), b (2 kB), ",
        ),
        ("submit train.py", {}, "kubectl is not on the PATH: install it"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else "",
)
def test_bad_input_gets_a_one_line_error(
    project: Path, words: str, files: dict[str, str], cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write(project, files)
    assert cli.main(words.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert cause in line


@pytest.mark.parametrize(("claim", "mounted"), [("data", "mine"), ("other", "paceline-archive")])
def test_volume_claim_is_not_duplicated_in_a_pod(claim: str, mounted: str) -> None:
    document = manifest(["python", "train.py"])
    own = {"name": "mine", "persistentVolumeClaim": {"claimName": "data"}}
    document["spec"]["workers"]["template"]["spec"]["volumes"] = [own]
    archive = Archive("00", "a", {"persistentVolumeClaim": {"claimName": claim}})
    pod = code_delivery.with_code(document, archive)["spec"]["workers"]["template"]["spec"]
    assert pod["initContainers"][0]["volumeMounts"][-1]["name"] == mounted
    assert {volume["name"] for volume in pod["volumes"]} == {"mine", "paceline-code", mounted}


@pytest.mark.parametrize("optimizers", [[], ["mine:Mine"]])
def test_operator_builds_pods_for_submitted_code(optimizers: list[str]) -> None:
    document = manifest(["python", "train.py"])
    document["metadata"] |= {"namespace": "team", "uid": "1"}
    document["spec"]["parameterServer"]["optimizers"] = optimizers
    document["spec"]["workers"]["template"]["spec"]["serviceAccountName"] = "mine"
    limits = {"cpu": 2, "nvidia.com/gpu": 1}
    code_delivery.trainer_of(document).update(image="mine:1", workingDir="src", resources={"limits": limits})
    subject = pods.Subject.of(code_delivery.with_code(document, Archive("00", "a", {"secret": {"secretName": "a"}})))
    assert pods.problems(subject) == []
    worker, server = (pods.PodBuilder(subject, role, 0).pod(0)["spec"] for role in (pods.Role.WORKER, pods.Role.SERVER))
    assert worker["initContainers"][0]["resources"] == {"limits": {"cpu": 2}}
    assert server["serviceAccountName"] == "mine"
    assert ("initContainers" in server) is bool(optimizers)
    for pod in [worker, server][: 1 + len(optimizers)]:
        assert pod["initContainers"][0]["image"] == "mine:1"
        assert pod["containers"][0]["workingDir"].endswith("/code/src")
