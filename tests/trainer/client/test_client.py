"""The client against unusual clusters, with the real kubectl and a fake API server."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline import cli
from paceline.cli import follow
from paceline.client import Client, Script, SpecError, trainings
from tests.support.run_builders import serving
from tests.support.trainer.fake_cluster import a_cluster

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed"),
]
ALL = "/apis/paceline.dev/v1alpha1/namespaces/team/distributedtrainings"
PODS = "/api/v1/namespaces/team/pods"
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
        assert cli.main(["submit", "training.yaml", "--discard-results"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert cause in line


def a_training(uid="1", **status):
    return 200, TRAINING | {"metadata": {"name": "train", "uid": uid}, "status": status}


def test_client_stays_with_its_context_and_its_training(tmp_path, monkeypatch):
    pages = {f"{ALL}/train": a_training(phase="Running"), PODS: (200, {"items": []})}
    with a_cluster(pages, tmp_path, monkeypatch), serving({f"{ALL}/train": a_training(phase="Succeeded")}) as other:
        client = Client()
        for words in (f"set-cluster b --server={other}", "set-context b --cluster=b --namespace=team", "use-context b"):
            subprocess.run(["kubectl", "config", *words.split()], check=True, capture_output=True)
        assert [each.get("train").phase for each in (client, Client(), Client(context="x"))] == [
            "Running",
            "Succeeded",
            "Running",
        ]
        with pytest.raises(SpecError, match="train was deleted, and its name now belongs to"):
            client.follow(
                "train", on_status=lambda _: pages.update({f"{ALL}/train": a_training("2", phase="Succeeded")})
            )


def test_login_prompt_and_its_failure_reach_the_user(tmp_path, monkeypatch, capfd):
    config = {
        "current-context": "x",
        "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1"}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
    }
    plugin = {"command": "sh", "args": ["-c", "echo 'enter the code ABCD' >&2; exit 1"], "interactiveMode": "Never"}
    users = [{"name": "u", "user": {"exec": plugin | {"apiVersion": "client.authentication.k8s.io/v1"}}}]
    (tmp_path / "config").write_text(yaml.safe_dump(config | {"users": users}))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    assert cli.main(["list"]) == 2
    first, *_, last = capfd.readouterr().err.splitlines()
    assert (first, last) == ("enter the code ABCD", "the login to the cluster failed: enter the code ABCD")


@pytest.mark.parametrize(
    ("reason", "message"),
    [
        ("ImagePullBackOff", "worker-0: trainer:9 not found"),
        ("QueueUnavailable", "LocalQueue reserch doesn't exist"),
        ("PodRefused", "failed quota: team: must specify limits.cpu"),
    ],
)
def test_follow_ends_if_the_training_cannot_start(reason, message, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(follow, "SETTLE_SECONDS", 0)
    pages = {f"{ALL}/train": a_training(phase="Pending", reason=reason, message=message)}
    with a_cluster(pages, tmp_path, monkeypatch):
        assert cli.main(["logs", "train", "--follow"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("train cannot start: ")
    assert message in line


def test_logs_show_the_failed_worker_with_its_colours_and_last_bar(tmp_path, monkeypatch, capsys):
    failures = [{"replica": replica, "time": time} for replica, time in (("ps-0", 1), ("worker-1", 2), ("worker-0", 2))]
    statuses = [{"name": "trainer", "state": {"terminated": {}}}]
    pages = {
        f"{ALL}/train": a_training(phase="Failed", failures=failures),
        f"{PODS}/train-worker-1": (
            200,
            {"metadata": {"name": "train-worker-1"}, "status": {"containerStatuses": statuses}},
        ),
        f"{PODS}/train-worker-1/log": (200, "\r0%\r50%\x1b[A\r100%\n\x1b[32mINFO\x1b[0m \x1b]0;title\x07\n"),
    }
    with a_cluster(pages, tmp_path, monkeypatch):
        assert cli.main(["logs", "train"]) == 0
    assert capsys.readouterr().out == "100%\n\x1b[32mINFO\x1b[0m ?]0;title?\x1b[0m\n"
