"""The client against broken clusters, with the real kubectl and a fake API server."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline import cli
from paceline.client import Script, trainings
from tests.support.trainer.fake_cluster import a_cluster

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed"),
]
ALL = "/apis/paceline.dev/v1alpha1/namespaces/team/distributedtrainings"
TRAINING = Script("train.py").manifest()


@pytest.mark.parametrize(
    ("pages", "cause"),
    [
        ({}, "Paceline is not installed in this cluster: ask an administrator to install its Helm chart"),
        ({ALL: (201, TRAINING), f"{ALL}/train": (200, TRAINING)}, "no operator has picked it up"),
        (
            {
                ALL: (
                    401,
                    {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "Unauthorized", "code": 401},
                )
            },
            "log in again",
        ),
    ],
)
def test_unusable_cluster_gives_a_one_line_error(
    pages: Any, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "training.yaml").write_text(yaml.safe_dump(TRAINING))
    monkeypatch.setattr(trainings, "OPERATOR_SECONDS", 0)
    with a_cluster(pages, tmp_path, monkeypatch):
        assert cli.main(["submit", "training.yaml"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert cause in line
