"""Past runs are listed, found by their ID, compared and repeated, from records that real entrypoints have written."""

import gzip
import json
import os
import re
import shutil
import subprocess
from copy import deepcopy
from pathlib import Path

import pytest
import yaml

from paceline import cli
from paceline.client import Script, SpecError, Submission, pod_settings, records, repetition
from paceline.client.repetition import Changes
from paceline.client.training_info import TrainingInfo
from paceline.launch.record import stored_runs
from paceline_core.lifecycle.launch import Role
from paceline_core.story import description, summary
from paceline_core.story.events import Events
from paceline_operator.objects.pods import PodBuilder, Subject
from tests.support.operator_pods import environment
from tests.support.records import launch_of, run_pod
from tests.support.runs import manifest
from tests.trainer.client.test_creation import Cluster, cluster  # noqa: F401 - a fixture

SECRET = "planted0Secret9Value7x"
FIRST = "aaaaaaaa-0000-4000-8000-000000000001"
SECOND = "bbbbbbbb-0000-4000-8000-000000000002"
SOFTWARE = """echo '{"python": "3.12.1", "torch": "2.9.0", "device": "NVIDIA H100"}' >$PACELINE_SOFTWARE"""


@pytest.fixture(autouse=True)
def without_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KUBECONFIG", os.devnull)


def resource_of(uid, *arguments, **variables):
    resource = manifest(["python", "train.py", *arguments], "AllReduce", workers=1)
    resource["metadata"] |= {"uid": uid, "namespace": "team", "annotations": {description.SUBMITTER: "<b>alice</b>"}}
    resource["spec"]["record"] = {"to": "s3://team"}
    env = [{"name": name, "value": value} for name, value in variables.items()]
    pod_settings.trainer_of(resource).update(image="example/image:1", env=env)
    return resource


def store(to, resource, script=SOFTWARE):
    """Run a training's pods with the description that the operator gives them."""
    pod = PodBuilder(Subject.of(resource), Role.WORKER, 0).pod(0)
    settings = {"location": f"{to}/test/record/{resource['metadata']['uid']}"}
    variables = {description.VARIABLE: environment(pod)[description.VARIABLE], "PACELINE_RECORD": json.dumps(settings)}
    code, errors = run_pod(to, launch_of("coordinator-0"), "true", variables=variables)
    assert code == 0, errors
    run_pod(to, launch_of("worker-0"), script, variables=variables)


def test_planted_secrets_are_neither_stored_nor_shown(tmp_path, paceline):
    arguments = ["--api-key", f"{SECRET}1", f"--data=https://me:{SECRET}2@host/data", "<i>text</i>\x1b[2J"]
    resource = resource_of(FIRST, *arguments, HF_TOKEN=f"{SECRET}3", MIRROR=f"https://host/?sig={SECRET}4", SEED="7")
    resource["metadata"]["annotations"] |= {"kubectl.kubernetes.io/last-applied-configuration": json.dumps(resource)}
    store(tmp_path / "runs", resource)
    files = [path for path in (tmp_path / "runs").rglob("*") if path.is_file()]
    stored = b"".join(
        gzip.decompress(each.read_bytes()) if each.suffix == ".gz" else each.read_bytes() for each in files
    )
    assert (b"--api-key" in stored, SECRET.encode() in stored) == (True, False)

    text = paceline("describe", tmp_path / "runs/aaaaaaaa")
    assert "Run aaaaaaaa, submitted by <b>alice</b>: python train.py --api-key '$(REDACTED_1)'" in text
    assert "Python 3.12.1, torch 2.9.0, CUDA none, NCCL none, GPU NVIDIA H100" in text
    page = Path(paceline("report", tmp_path / "runs/test/record/aaaaaaaa").partition(":")[0]).read_text()
    assert "run aaaaaaaa" in page
    assert "&lt;i&gt;text" in page
    assert not any(each in text + page for each in (SECRET, "\x1b"))
    assert not any(each in page for each in ("<i>", "<b>alice"))

    problems = paceline("submit", "--from", tmp_path / "runs/aaaaaaaa", code=2).splitlines()
    assert [line.rpartition("--env ")[2] for line in problems] == [
        f"{name}=VALUE" for name in ("HF_TOKEN", "MIRROR", "REDACTED_1", "REDACTED_2")
    ]
    assert "hides a value in `--api-key $(REDACTED_1)`" in problems[2]


def test_runs_are_listed_newest_first_and_a_damaged_one_hides_no_other(tmp_path, paceline, capsys):
    runs = tmp_path / "storage/team"
    store(runs, resource_of(FIRST, "--lr", "0.1"))
    store(runs, resource_of(SECOND, "--lr", "0.2"), "exit 3")
    damaged = runs / "other/record" / ("c" * 32)
    shutil.copytree(runs / "test/record" / FIRST, damaged)
    for piece in damaged.rglob("*.gz"):
        piece.write_bytes(b"garbage")
    (runs / "lost+found").mkdir()

    assert cli.main(["list", str(runs)]) == 0
    output = capsys.readouterr()
    assert [line.split()[:3] for line in output.out.splitlines()] == [
        ["NAME", "PHASE", "ID"],
        ["test", "Failed", "bbbbbbbb"],
        ["test", "Succeeded", "aaaaaaaa"],
        ["other", "Damaged", "cccccccc"],
    ]
    assert "the record of other cccccccc cannot be read" in output.err
    assert json.loads(paceline("list", runs.parent, "-o", "json")) == []
    listed = json.loads(paceline("list", runs.parent, "-A", "-o", "json"))
    assert [(run["namespace"], run["incidents"], run["gpu_hours"]) for run in listed[:2]] == [
        ("team", 1, 0),
        ("team", 0, 0),
    ]
    assert json.loads(paceline("describe", listed[1]["address"], "-o", "json"))["id"] == "aaaaaaaa"

    for file in runs.glob("test/record/*.json"):  # The pieces say the same as the summaries.
        file.write_text('{"other":' + "[" * 15_000)
    again = json.loads(paceline("list", runs, "-o", "json"))
    assert [(run["id"], run["phase"], run["incidents"]) for run in again[:2]] == [
        (run["id"], run["phase"], run["incidents"]) for run in listed[:2]
    ]

    page = Path(paceline("report", runs / "aaaaaaaa", runs / "test/bbbbbbbb").partition(":")[0]).read_text()
    assert "<title>test aaaaaaaa and test bbbbbbbb" in page
    first_section = page.split("<section")[1]
    assert (first_section.count("<tr"), "What differs" in first_section) == (2, True)
    assert re.findall("<td[^>]*>(.*?)</td>", first_section)[1:] == [f"python train.py --lr 0.{n}" for n in (1, 2)]
    assert "no run in that storage has this ID" in paceline("describe", runs / "dddddddd", code=2)
    assert "there is no such folder" in paceline("list", tmp_path / "nowhere", code=2)


def test_succeeded_run_is_listed_without_reading_its_pieces(tmp_path):
    store(tmp_path, resource_of(FIRST))
    for piece in tmp_path.rglob("*.gz"):
        piece.unlink()
    (run,) = stored_runs.listed(str(tmp_path), has_namespaces=False)
    assert (run.uid, run.summary.result) == (FIRST, "Succeeded")


@pytest.mark.parametrize(("stage", "hours"), [("training", 8 * 3), ("suspended", 8 * 2), ("stopped", 8 * 2)])
def test_gpu_hours_leave_out_the_wait_for_pods_and_suspensions(stage, hours):
    goodput = {
        "accountedTime": "1970-01-01T10:00:00Z",
        "stage": stage,
        "productiveSeconds": 5400,
        "suspendedSeconds": 9000,
    }
    goodput["lostSeconds"] = {"pending": 3600, "restart": 1800}
    told = Events(ledger=records.events.ledger_of_status({"goodput": goodput}))
    assert summary.of_events(told, 11 * 3600, None, description.Description(gpus=8)).gpu_seconds == hours * 3600


def described_in(cluster: Cluster):  # noqa: F811
    resource = deepcopy(cluster.get("distributedtrainings", "train"))
    resource["metadata"]["uid"] = FIRST
    return records.described(TrainingInfo(resource))


def git(*words):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    return subprocess.run(["git", *identity, *words], capture_output=True, text=True, check=True).stdout.strip()


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text("print('first')")
    git("init")
    git("add", "train.py")
    git("commit", "-m", "Add the script")


def test_repetition_has_the_same_spec_and_the_earlier_code(cluster, project):  # noqa: F811
    cluster.objects["secrets", "tokens"] = {}
    script = Script("train.py", ["--lr", "0.1"], env={"SEED": "7"})
    cluster.submit(Submission.of_script(script), storage="pvc://team/mine", shared_dirs=["out"], secrets=["tokens"])
    first = described_in(cluster)
    assert (first.submitted.commit, first.submitted.has_changes) == (git("rev-parse", "HEAD"), False)
    assert first.submitted.code_address == f"pvc://team/mine/train/code/{first.submitted.code_sha256}.tar.gz"
    with pytest.raises(SpecError, match="give it again with --env SEED=VALUE"):
        repetition.submission(first, Changes())

    Path("train.py").write_text("print('second')")
    cluster.submit(repetition.submission(first, Changes(env={"SEED": "7"})))
    second = described_in(cluster)
    assert (second.submitted, repetition.as_submitted(second)) == (first.submitted, repetition.as_submitted(first))
    pods = [pod_settings.workers_of(each.manifest) for each in (first, second)]
    assert pods[0]["initContainers"][0]["command"] == pods[1]["initContainers"][0]["command"]
    assert pods[0]["containers"][0]["volumeMounts"] == pods[1]["containers"][0]["volumeMounts"]

    changes = Changes(["--lr", "0.2"], {"SEED": "8"}, workers=3, gpus=2, strategy="Asynchronous", code=Path.cwd())
    cluster.submit(repetition.submission(first, changes))
    third = described_in(cluster)
    assert (third.submitted.has_changes, third.gpus) == (True, 6)
    assert pod_settings.trainer_of(third.manifest)["command"][-2:] == ["--lr", "0.2"]
    assert third.manifest["spec"]["parameterServer"]["strategy"] == "Asynchronous"

    del cluster.objects["secrets", "tokens"]
    with pytest.raises(SpecError, match="there is no Secret tokens"):
        cluster.submit(repetition.submission(first, Changes(env={"SEED": "7"})))


def test_repetition_follows_a_claim_that_was_recreated(cluster, project):  # noqa: F811
    cluster.set_modes("ReadWriteOnce")
    cluster.submit(Submission.of_script(Script("train.py")), storage="pvc://team/mine")
    described = described_in(cluster)
    cluster.objects["persistentvolumeclaims", "team"]["metadata"]["uid"] = "recreated"
    created = json.dumps(cluster.submit(repetition.submission(described, Changes())))
    assert ('"c1"' in created, created.count('"recreated"')) == (False, 4)


def test_repetition_refuses_what_it_cannot_apply():
    resource = resource_of(FIRST)
    pod_settings.trainer_of(resource)["command"] = ["bash", "-ec", "torchrun train.py"]
    described = records.described(TrainingInfo(resource))
    with pytest.raises(SpecError, match="would ignore the words after --"):
        repetition.submission(described, Changes(["--lr", "0.2"]))
    pod_settings.workers_of(described.manifest)["volumes"] = [1]
    with pytest.raises(SpecError, match="its record does not say what ran"):
        repetition.submission(described, Changes())


@pytest.mark.parametrize(("limits", "gpus"), [({"nvidia.com/gpu": 8}, 8), ({}, None)])
def test_resource_claim_hides_the_gpus_only_without_a_gpu_limit(limits, gpus):
    resource = resource_of(FIRST)
    pod_settings.workers_of(resource)["resourceClaims"] = [{"name": "card", "resourceClaimTemplateName": "card"}]
    pod_settings.trainer_of(resource)["resources"] = {"limits": limits, "claims": [{"name": "card"}]}
    assert records.described(TrainingInfo(resource)).gpus == gpus


def test_gpus_of_a_scaled_training_are_unknown():
    resource = resource_of(FIRST)
    pod_settings.trainer_of(resource)["resources"] = {"limits": {"nvidia.com/gpu": 8}}
    before, after = (records.described(TrainingInfo(resource | {"status": {"scalings": count}})) for count in (0, 1))
    assert (before.gpus, description.merged(before, after, description.Description(uid=FIRST)).gpus) == (8, None)


def test_redacted_argument_is_given_again_through_a_secret(cluster, project):  # noqa: F811
    cluster.submit(Submission.of_script(Script("train.py", ["--api-key", SECRET])))
    described = described_in(cluster)
    with pytest.raises(SpecError, match=f"give --code DIR at commit {git('rev-parse', 'HEAD')[:12]}"):
        repetition.submission(described, Changes(env={"REDACTED_1": SECRET}))
    created = cluster.submit(repetition.submission(described, Changes(env={"REDACTED_1": SECRET}, code=Path.cwd())))
    trainer = pod_settings.trainer_of(created)
    assert trainer["command"][-1] == "$(REDACTED_1)"
    assert [(each["name"], list(each["valueFrom"])) for each in trainer["env"]] == [("REDACTED_1", ["secretKeyRef"])]
    assert SECRET not in json.dumps(created)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (("volumeMounts:", "volumeMount:"), "containers[0].volumeMount: unknown field; did you mean `volumeMounts`?"),
        (("mountPath: /", "readOnly: 1, mountPath: /"), "volumeMounts[0].readOnly: must be true or false"),
        (("to: /data/runs", "to: /nowhere"), "spec.record.to: /nowhere is on no volume of the workers"),
        (("/data, name: paceline-claim-0", "/data, name: taem"), "the pod has no volume 'taem'"),
        (("cpu: 1", "cpu: 1 core"), "'1 core' is not a quantity"),
        (("to: /data/runs", "to: 'pvc://other/runs'"), ""),
    ],
)
def test_validate_refuses_what_a_cluster_would(paceline, change, problem):
    resource = manifest(["python", "train.py"], "AllReduce")
    resource["spec"]["record"] = {"to": "/data/runs"}
    pod_settings.trainer_of(resource).update(image="example/image:1", resources={"limits": {"cpu": 1}})
    pod_settings.add_volume(resource, "team:/data")
    text = yaml.safe_dump(resource, default_flow_style=True, width=1000)
    assert change[0] in text
    Path("job.yaml").write_text(text.replace(*change))
    assert (problem or "is valid") in paceline("validate", "job.yaml", code=2 if problem else 0)
    assert "is valid" in paceline("validate", "--local", "job.yaml")
