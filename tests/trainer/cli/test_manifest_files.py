"""Files that are written for `kubectl apply`, or translated from another operator's job."""

import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline import cli
from paceline.client import Submission, pod_settings
from paceline.launch.local import run as local_run
from tests.support.runs import manifest

SECRET = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "hub"}, "stringData": {"token": "planted0Secret"}}
CLAIM = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "team"}}
OTHERS = "Secret hub, PersistentVolumeClaim team"
TRAINING = manifest([sys.executable, "-c", "pass"], "AllReduce")
FILES = {
    "documents": yaml.safe_dump_all([SECRET, TRAINING, CLAIM]),
    "empty documents": "---\n# Source: empty.yaml\n---\n" + yaml.safe_dump_all([SECRET, CLAIM, TRAINING]) + "---\n",
    "a List": yaml.safe_dump({"apiVersion": "v1", "kind": "List", "items": [SECRET, CLAIM, TRAINING]}),
}
each_file = pytest.mark.parametrize("text", FILES.values(), ids=FILES)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def written(text: str) -> str:
    Path("job.yaml").write_text(text)
    return "job.yaml"


@each_file
def test_validate_checks_the_training_and_names_the_other_objects(paceline: Any, text: str) -> None:
    valid, skipped = paceline("validate", written(text)).splitlines()
    assert valid.endswith("is valid")
    assert skipped == f"job.yaml: not checked: {OTHERS}"


@each_file
def test_submit_says_that_it_creates_only_the_training(text: str) -> None:
    submission = Submission.of_manifest(written(text)).with_options(name="other")
    assert submission.manifest["spec"] == TRAINING["spec"]
    assert submission.warnings() == [
        f"warning: job.yaml: only the training is submitted; use kubectl to create {OTHERS}"
    ]


@each_file
def test_run_keeps_no_copy_of_the_other_objects(text: str, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    copies = []
    monkeypatch.setattr(local_run, "run", lambda request, _: copies.append(request.written) or 0)
    assert cli.main(["run", written(text)]) == 0
    assert [yaml.safe_load(copy) for copy in copies] == [TRAINING]
    assert f"job.yaml: ignored in a local run: {OTHERS}" in capsys.readouterr().err


@each_file
@pytest.mark.parametrize("command", ["validate", "run"])
def test_error_has_its_line_in_the_whole_file(paceline: Any, text: str, command: str) -> None:
    line = text[: text.index("topology:")].count("\n") + 1
    error = paceline(command, written(text.replace("AllReduce", "Ring")), code=2)
    assert error.startswith(f"job.yaml:{line}: spec.topology: 'Ring' is not allowed")


@pytest.mark.parametrize(
    ("objects", "error"),
    [
        ([CLAIM], "kind: 'PersistentVolumeClaim' is not allowed"),
        ([TRAINING, TRAINING | {"kind": "DistributedTrainig"}], "kind: 'DistributedTrainig' is not allowed"),
        ([TRAINING, {"spec": {}}], "kind: is required but missing"),
        ([CLAIM, {"apiVersion": "kubeflow.org/v1", "kind": "PyTorchJob"}], "docs/command.md#from-a-pytorchjob"),
    ],
)
def test_missing_or_misspelt_training_is_refused(paceline: Any, objects: list[Any], error: str) -> None:
    assert error in paceline("validate", written(yaml.safe_dump_all(objects)), code=2)


@pytest.mark.parametrize(
    ("source", "key", "is_foreign"),
    [
        ("labels", "training.kubeflow.org/replica-index", True),
        ("annotations", "batch.kubernetes.io/job-completion-index", True),
        ("labels", "jobset.sigs.k8s.io/job-index", True),
        ("annotations", "volcano.sh/task-index", True),
        ("labels", "paceline.dev/ordinal", False),
        ("labels", "example.com/index", False),
    ],
)
def test_pod_index_of_another_operator_gets_a_warning(source: str, key: str, is_foreign: bool, capsys: Any) -> None:
    training = manifest(["python", "train.py"], "AllReduce")
    reference = {"fieldRef": {"fieldPath": f"metadata.{source}['{key}']"}}
    pod_settings.trainer_of(training)["env"] = [{"name": "NODE_RANK", "valueFrom": reference}]
    assert cli.main(["validate", written(yaml.safe_dump(training))]) == 0
    warnings = capsys.readouterr().err.splitlines()
    assert warnings == Submission.of_manifest("job.yaml").warnings()
    assert [key in warning and "$(RANK)" in warning for warning in warnings] == [True] * is_foreign
