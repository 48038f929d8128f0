"""File selection and validation in `paceline submit`, without a cluster."""

import os
import shlex
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline import cli
from paceline.client import Script, code_delivery, pod_settings
from paceline.client.code_delivery import Archive
from paceline.client.code_files import CodeFiles
from paceline_core import modes
from paceline_core.manifest import validation
from paceline_core.manifest.pod_template import expanded
from paceline_operator.objects import pods
from tests.support.runs import manifest

GIT = shutil.which("git")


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
        ({"../.git/HEAD": "", "../.gitignore": "project/\n*.pem\n", "a": "", "key.pem": ""}, ["a"]),
        ({"../.gitignore": "a\n", "a": ""}, ["a"]),
        ({".netrc": "", "sub/.aws/credentials": "", ".ssh/id_rsa": "", "kubeconfig": "", "aws.py": ""}, ["aws.py"]),
    ],
)
def test_submit_skips_ignored_and_private_files(project: Path, files: dict[str, str], sent: list[str]) -> None:
    write(project, files)
    names = [name for name in CodeFiles.of(project).sizes if not name.endswith(".gitignore")]
    assert sorted(names) == sorted([*sent, "train.py", "training.yaml"])


def test_git_chooses_the_files_of_a_repository(project, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(Path(GIT).parent))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    write(tmp_path, {"home/.config/git/ignore": "hidden.txt\n"})
    tracked = {".gitignore": "data/\nlib/\n", "pkg/data/loader.py": "", "deleted.py": "", ".netrc": "", "big.bin": ""}
    untracked = {"data/a": "", "hidden.txt": "", "new.py": "", "ca.pem": "", "nested/lib/a.py": "", ".aws/config": ""}
    write(project, tracked | untracked)
    for words in (["init"], ["init", "nested"], ["add", "--force", *tracked]):
        subprocess.run([GIT, *words], check=True, capture_output=True)
    (project / "deleted.py").unlink()

    assert cli.main(["submit", "train.py", "--list-files", "--exclude", "*.bin", "--exclude", "/training.*"]) == 0
    out, err = capsys.readouterr()
    assert out.split() == [".gitignore", "ca.pem", "nested/lib/a.py", "new.py", "pkg/data/loader.py", "train.py"]
    assert "with --secret: .aws/config, .netrc" in err
    assert "leave them out with --exclude: ca.pem" in err


def test_links_inside_the_folder_work_in_a_pod_or_are_named(project, tmp_path):
    write(project, {".gitignore": "ignored", "ignored": "", "sub/a": ""})
    (project / "sub/absolute").symlink_to(project / "train.py")
    (project / "folder").symlink_to("sub")
    (project / "dangling").symlink_to("ignored")
    files = CodeFiles.of(project)
    assert files.outside_links() == ["dangling"]
    files.pack(tmp_path / "a.tar.gz", 10_000, "")
    with tarfile.open(tmp_path / "a.tar.gz") as tar:
        assert tar.getmember("sub/absolute").linkname == "../train.py"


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
    assert pod_settings.trainer_of(document) == {
        "name": "trainer",
        "image": "mine:1",
        "command": ["python", "train.py", "--workers", "3", "--", "x"],
        "env": [{"name": "A", "value": "b=c"}],
        "resources": {"limits": {"nvidia.com/gpu": 2, "memory": "1Gi"}},
    }
    (project / "first.yaml").write_text(yaml.safe_dump(document))
    assert dry_run("first.yaml --code .", capsys) == document


def pods_of(document):
    """Return the pod specs of a worker and of the first server, as the operator builds them."""
    subject = pods.Subject.of(document | {"metadata": {"name": "train", "namespace": "team", "uid": "1"}})
    assert pods.problems(subject) == []
    roles = (pods.Role.WORKER, pods.Role.COORDINATOR if subject.spec.ring else pods.Role.SERVER)
    return [pods.PodBuilder(subject, role, 0).pod(0) for role in roles]


@pytest.mark.parametrize("strategy", ["AllReduce", "Synchronous"])
def test_volume_storage_reaches_every_pod(strategy, capsys):
    options = "--storage pvc://team/a --volume team:/data:ro --secret token --service-account me --label owner=me"
    document = dry_run(f"train.py --strategy {strategy} {options}", capsys)
    folder = "/var/run/paceline/storage/a"
    assert document["spec"]["checkpoint"] == {"everySeconds": 600, "optional": True, "to": folder}
    worker, server = pods_of(document)
    for pod in (worker, server):
        variables = {variable["name"]: variable.get("value") for variable in pod["spec"]["containers"][0]["env"]}
        assert variables["PACELINE_RESULTS"] == f"{folder}/train/results/1"
        assert [pod_settings.claim_of(volume) for volume in pod["spec"]["volumes"]].count("team") == 1
        assert (pod["spec"]["serviceAccountName"], pod["metadata"]["labels"]["owner"]) == ("me", "me")
    assert "envFrom" not in server["spec"]["containers"][0]


def test_servers_get_the_credentials_of_an_object_store(capsys):
    document = dry_run("train.py --storage s3://team/ --secret keys --env AWS_REGION=eu --env OTHER=$$x", capsys)
    data = pod_settings.move_to_secret(document, ["AWS_REGION", "OTHER"], "values")
    assert sorted(data.values()) == [b"$$x", b"eu"]
    (server,) = pod_settings.servers_of(document)["containers"]
    region = {"name": "AWS_REGION", "valueFrom": {"secretKeyRef": {"name": "values", "key": "value-0"}}}
    assert (server["envFrom"], server["env"]) == ([{"secretRef": {"name": "keys"}}], [region])


@pytest.mark.parametrize(
    ("option", "policy"),
    [
        ("--checkpoint-every 50 --resume", {"everySteps": 50, "to": "s3://a", "resume": "Auto"}),
        ("--checkpoint-every 2m", {"everySeconds": 120, "to": "s3://a"}),
        ("--checkpoint-every 0", None),
    ],
)
def test_checkpoint_interval(option, policy, capsys):
    assert dry_run(f"train.py --storage s3://a {option}", capsys)["spec"].get("checkpoint") == policy


@pytest.mark.parametrize(
    ("options", "added"),
    [
        ("--resume", {}),
        ("--resume --checkpoint-every 0", {"resume": True}),
        ("--exclude-results data/ --exclude-results *.tmp", {"exclude": ["own", "data/", "*.tmp"]}),
    ],
)
def test_options_add_to_the_manifests_results_policy(project, options, added, capsys):
    document = manifest(["python", "train.py"])
    document["spec"]["results"] = {"exclude": ["own"]}
    write(project, {"training.yaml": yaml.safe_dump(document)})
    policy = dry_run(f"training.yaml --storage s3://a {options}", capsys)["spec"]["results"]
    assert policy == {"to": "s3://a", "exclude": ["own"]} | added


@pytest.mark.parametrize("options", [[], ["--fresh"], ["--no-fresh"]])
def test_fresh_as_a_default_gets_a_warning(project, options, capsys):
    write(project, {"pyproject.toml": "[tool.paceline]\nfresh = true"})
    assert cli.main(["submit", "train.py", "--dry-run", *options]) == 0
    assert ("`fresh = true`" in capsys.readouterr().err) is not bool(options)


def test_pyproject_gives_defaults_that_options_override(project, capsys):
    defaults = "workers = 3\ncpus = 2\nfollow = true\nsecret = ['a']\nenv = {A = 'b'}\nimage = 'mine:1'"
    write(project.parent, {"pyproject.toml": f"[tool.paceline]\n{defaults}"})
    document = dry_run("train.py --cpus 4 --secret b", capsys)
    trainer = pod_settings.trainer_of(document)
    assert (document["spec"]["workers"]["replicas"], trainer["resources"]) == (3, {"limits": {"cpu": "4"}})
    assert [source["secretRef"]["name"] for source in trainer["envFrom"]] == ["a", "b"]
    assert (trainer["env"], trainer["image"]) == ([{"name": "A", "value": "b"}], "mine:1")
    assert pod_settings.trainer_of(dry_run("training.yaml", capsys)).get("image") != "mine:1"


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
    assert expanded(pod_settings.trainer_of(Script("a.py", [text]).manifest())["command"][-1], {"RANK": "1"}) == text


@pytest.mark.parametrize(
    ("words", "files", "cause"),
    [
        ("submit missing.py", {}, "missing.py: there is no such script; check its path"),
        ("run missing.py", {}, "missing.py: there is no such script; check its path"),
        ("run train.py --workers 0", {}, "spec.workers.replicas"),
        ("run training.yaml --workers 2", {}, "--workers applies only to a script (.py); set it in training.yaml"),
        (
            "submit train.py",
            {".gitignore": "*.py"},
            "train.py: would not be sent, because .gitignore or --exclude excludes",
        ),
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
            {"a": os.urandom(12_500_000).hex(), "b": "b" * 2000},
            "largest files are a (25 MB), b (2 kB), ",
        ),
        (
            "submit train.py --memory 16",
            {},
            "--memory 16 counts bytes, and is too little to start; give a unit, as in 16Gi",
        ),
        ("submit train.py --volume data", {}, "--volume data: use CLAIM:/PATH"),
        ("submit train.py --volume a:/x --volume b:/x", {}, "two volumes would be mounted at /x"),
        ("submit train.py --storage /mnt", {}, "--storage /mnt: use s3://BUCKET/PREFIX"),
        ("submit train.py --checkpoint-every 5", {}, "also give --storage"),
        ("submit train.py --resume", {}, "--resume needs checkpoints"),
        ("submit train.py --exclude-results data", {}, "give --storage or --follow"),
        ("submit train.py -f --exclude-results !", {}, "correct that pattern"),
        (f"submit train.py -f --exclude-results {'a' * 257}", {}, "spec.results.exclude[0]"),
        ("list", {"pyproject.toml": "[tool.paceline]\ntake-over = true"}, "pass --take-over instead"),
        ("submit train.py --resume --fresh", {}, "remove one of the two options"),
        ("submit training.yaml --list-files", {}, "a manifest sends no files without --code"),
        ("run train.py --storage pvc://team", {}, "a volume claim exists only in a cluster"),
        ("download file:///tmp", {}, "use s3://BUCKET/PREFIX"),
        ("list", {"pyproject.toml": "[tool.paceline]\nworker = 2"}, "is not an option; did you mean workers?"),
        ("list", {"pyproject.toml": "[tool.paceline]\nworkers = -1"}, "tool.paceline.workers: '-1' is not a count"),
        ("list", {"pyproject.toml": "[tool.paceline]\nfollow = 'no'"}, "must be true or false"),
        ("list", {"pyproject.toml": "[tool.paceline"}, "pyproject.toml: cannot be read"),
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
    pod_settings.trainer_of(document).update(image="mine:1", workingDir="src", resources={"limits": limits})
    subject = pods.Subject.of(code_delivery.with_code(document, Archive("00", "a", {"secret": {"secretName": "a"}})))
    assert pods.problems(subject) == []
    worker, server = (pods.PodBuilder(subject, role, 0).pod(0)["spec"] for role in (pods.Role.WORKER, pods.Role.SERVER))
    assert worker["initContainers"][0]["resources"] == {"limits": {"cpu": "1999m"}}
    assert server["serviceAccountName"] == "mine"
    assert ("initContainers" in server) is bool(optimizers)
    for pod in [worker, server][: 1 + len(optimizers)]:
        assert pod["initContainers"][0]["image"] == "mine:1"
        assert pod["containers"][0]["workingDir"].endswith("/code/src")
