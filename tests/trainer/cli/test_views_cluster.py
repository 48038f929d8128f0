"""`paceline top` and `paceline trace` on a cluster, with the real kubectl and a fake API server."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from paceline import cli
from tests.support.run_builders import a_trace, events, straggling
from tests.support.runs import manifest
from tests.support.trainer.fake_cluster import a_cluster

RESOURCE = "/apis/paceline.dev/v1alpha1/namespaces/team/distributedtrainings/digits"
POD = "/api/v1/namespaces/team/pods/digits-{}/proxy/{}"
needs_kubectl = pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")


def api_error(code: int, reason: str, message: str) -> tuple[int, dict[str, Any]]:
    return code, {"kind": "Status", "status": "Failure", "reason": reason, "message": message, "code": code}


def a_resource(spec: dict[str, Any] | None = None, **status: Any) -> tuple[int, dict[str, Any]]:
    document = manifest(["python", "train.py"], workers=4)
    usual = {"phase": "Running", "message": "all workers train", "step": 90, "progress": "27%", "loss": 0.25}
    resource = {
        **document,
        "metadata": {"name": "digits", "namespace": "team", "uid": "1", "managedFields": []},
        "spec": document["spec"] | (spec or {}),
        "status": usual | status,
    }
    return 200, resource


@pytest.mark.cluster
@needs_kubectl
@pytest.mark.parametrize("ring", [False, True])
def test_top_finds_a_cluster_training_by_name(ring: bool, tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    spec = {"topology": "AllReduce", "parameterServer": None} if ring else {}
    spent = {"productiveSeconds": 60.0, "lostSeconds": {"pending": 30.0, "restart": 10.0}, "ratio": 0.6}
    spent["accountedTime"] = "2026-01-01T00:01:40.000Z"
    pod = POD.format(f"{'coordinator' if ring else 'ps'}-0:9090", "status")
    pages = {RESOURCE: a_resource(spec, goodput=spent), pod: (200, straggling())}
    with a_cluster(pages, tmp_path, monkeypatch):
        assert cli.main(["top", "digits"]) == 0
    text = capsys.readouterr().out
    assert "digits  Running" in text
    assert "team/digits" in text
    assert "goodput 60% of 100.0 s, lost to pending 30.0 s, restart 10.0 s" in text  # of all attempts: the operator's
    assert "worker-2 makes the others wait" in text


NO_POD = api_error(404, "NotFound", 'pods "digits-ps-0" not found')
REFUSED = api_error(
    503, "ServiceUnavailable", "error trying to reach service: dial tcp 10.0.0.1:9090: connect: refused"
)
TIMEOUT = api_error(503, "ServiceUnavailable", "error trying to reach service: dial tcp 10.0.0.1:9090: i/o timeout")
FORBIDDEN = api_error(403, "Forbidden", 'pods "digits-ps-0:9090" is forbidden: User "bob" cannot get pods/proxy')
PENDING = a_resource(phase="Pending", message="0 of 5 pods have started", step=None, progress=None, loss=None)


@pytest.mark.cluster
@needs_kubectl
@pytest.mark.parametrize(
    ("resource", "pod", "code", "message"),
    [
        (
            api_error(404, "NotFound", 'distributedtrainings.paceline.dev "digits" not found'),
            None,
            2,
            "there is no training digits in namespace team, and no run folder of that name",
        ),
        (None, None, 2, "team/digits: the cluster has no CRD for paceline.dev/v1alpha1: install Paceline's chart"),
        (
            api_error(403, "Forbidden", 'User "bob" cannot get'),
            None,
            2,
            'team/digits: missing permission to get distributedtrainings.paceline.dev (User "bob" cannot get)',
        ),
        (a_resource(), FORBIDDEN, 2, "but missing permission to get pods/proxy in namespace team ("),
        (PENDING, NO_POD, 0, "0 of 5 pods have started; no worker table, because the pod digits-ps-0 does not exist"),
        (
            a_resource(),
            REFUSED,
            0,
            "no worker table, because digits-ps-0 does not answer (error trying to reach service",
        ),
        (a_resource(), TIMEOUT, 0, "the API server cannot reach digits-ps-0"),
        (a_resource(), (404, "/metrics"), 0, "digits-ps-0 does not answer (the server could not find"),
        (a_resource(), (200, {"a": 1}), 2, "digits-ps-0: returned an invalid status"),
        (
            a_resource(phase="Failed", message="worker-1: out of memory"),
            None,
            0,
            "worker-1: out of memory, step 90, 27%, loss 0.2500",
        ),
        (a_resource(status="x", phase=3), None, 2, "team/digits: its status cannot be read"),
    ],
)
def test_cluster_errors_are_explained(
    resource: Any, pod: Any, code: int, message: str, tmp_path: Path, monkeypatch: Any, capsys: Any
) -> None:
    pages = {path: page for path, page in ((RESOURCE, resource), (POD.format("ps-0:9090", "status"), pod)) if page}
    with a_cluster(pages, tmp_path, monkeypatch):
        assert cli.main(["top", "digits", "-n", "team"]) == code
    out, err = capsys.readouterr()
    assert message in " ".join((err if code else out).split())
    assert "Traceback" not in out + err


@pytest.mark.cluster
@needs_kubectl
def test_unreachable_cluster_gives_a_clear_error(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    with a_cluster({}, tmp_path, monkeypatch):
        pass
    assert cli.main(["top", "digits"]) == 2
    assert capsys.readouterr().err.startswith("team/digits: kubectl: The connection to the server 127.0.0.1:")


@pytest.mark.cluster
@needs_kubectl
def test_cluster_trace_queries_every_process(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    workers = manifest(["python", "train.py"], workers=2)["spec"]["workers"] | {"processesPerReplica": 2}
    pages = {RESOURCE: a_resource({"workers": workers})}
    for pod, replica in (
        ("ps-0:9090", "ps-0"),
        ("worker-0:9090", "worker-0"),
        ("worker-0:9091", "worker-1"),
        ("worker-1:9090", "worker-2"),
    ):
        pages[POD.format(pod, "trace")] = (200, a_trace(replica))
    with a_cluster(pages, tmp_path, monkeypatch):
        assert cli.main(["trace", "digits"]) == 0
    out, err = capsys.readouterr()
    assert out.startswith("digits-trace.json: 4 processes, ")
    assert err.startswith("skipped: worker-3: ")  # its page is not there: the others are written all the same
    names = [e["args"]["name"] for e in events(tmp_path / "digits-trace.json") if e["name"] == "process_name"]
    assert names == ["ps-0", "worker-0", "worker-1", "worker-2"]


@pytest.mark.cluster
@needs_kubectl
def test_finished_cluster_training_has_no_trace(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    with a_cluster({RESOURCE: a_resource(phase="Succeeded")}, tmp_path, monkeypatch):
        assert cli.main(["trace", "digits"]) == 2
    assert "team/digits: has ended (Succeeded)" in capsys.readouterr().err
