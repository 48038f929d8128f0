"""What `submit` checks before it changes anything, against an in-memory cluster whose volume is a local folder."""

import io
import json
import os
import subprocess
import sys
from contextlib import redirect_stdout
from copy import deepcopy
from unittest import mock

import pytest

from paceline.client import Script, SpecError, Submission, operator_check, shared_claims, storage
from paceline.client.api import TRAININGS
from paceline.client.creation import Creation
from paceline.client.kubectl import KubectlError
from paceline.client.shared_claims import CLAIM_LABEL, REQUIRED
from paceline.client.storage import Location
from paceline.client.submission import CLAIMS
from paceline.launch.results import volume_files
from tests.trainer.client.test_submissions import pods_of

URL = "pvc://team/mine"


class Cluster:
    """A stand-in for `Api` and its kubectl."""

    def __init__(self):
        self.namespace = "research"
        self.submitter = "alice"
        self.kubectl = self
        self.objects = {}
        self.created = []
        self.commands = []
        self.said = []
        self.verdict = lambda spec: {"phase": "Suspended"}
        self.errors = {}  # By a word of a command in a pod, or "dry-run", or "create".
        self.denied = ()  # Functions of `os` that fail in a pod without fsGroup.
        self.set_modes("ReadWriteMany")

    def set_modes(self, *modes):
        self.objects[CLAIMS, "team"] = {"metadata": {"name": "team", "uid": "c1"}, "spec": {"accessModes": modes}}

    def user(self):
        return self.submitter

    def may_exec(self):
        return True

    def get(self, kind, name):
        return self.objects.get((kind, name))

    def items(self, kind):
        return [body for (own, _), body in self.objects.items() if own == kind]

    def patch(self, *_):
        pass

    def delete(self, kind, name, query=""):
        self.objects.pop((kind, name), None)

    def create(self, kind, body, dry_run=False):
        body = deepcopy(body)
        name = body["metadata"].setdefault("name", f"pod-{len(self.created)}")
        if error := self.errors.pop("dry-run" if dry_run else "create", None):
            raise error
        if (kind, name) in self.objects:
            raise KubectlError("AlreadyExists", name)
        if not dry_run:
            body["status"] = self.verdict(body["spec"]) if kind == TRAININGS else {"phase": "Running"}
            self.objects[kind, name] = body
            self.created.append(body)
        return body

    def stream(self, words, source):
        split = words.index("--")
        pod, *container = words[split - 3 : split]
        command = words[split + 1 :]
        assert container == ["-c", storage.CONTAINER]
        for word in self.errors.keys() & set(command):
            raise self.errors[word]
        if command[:4] == storage.PROGRAM:
            self.commands.append(command[4])
            return volume_files.run(command[4:], source)
        if storage.CHECK_ACCESS not in command:
            return [subprocess.check_output(command)]
        # File modes cannot deny anything to root, who may be running the tests.
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as output:
            patch.setattr(sys, "argv", command[-3:])
            for name in () if "fsGroup" in self.get("pods", pod)["spec"]["securityContext"] else self.denied:
                patch.setattr(os, name, mock.Mock(side_effect=PermissionError))
            exec(storage.CHECK_ACCESS, {})
        return [output.getvalue().encode()]

    def submit(self, submission=None, code_store=None, fresh=False, **options):
        submission = (submission or a_submission()).with_options(**{"discard_results": True} | options)
        Creation(self, submission, self.said.append).run(code_store, True, fresh, lambda n: self.delete(TRAININGS, n))
        return self.get(TRAININGS, "train")

    def has_set_group(self):
        return any("fsGroup" in body.get("spec", {}).get("securityContext", ()) for body in self.created)


def a_submission(**options):
    return Submission(Script("train.py", **options).manifest())


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "MOUNT", str(tmp_path))
    return Cluster()


@pytest.mark.parametrize(
    ("entry", "denied", "cause"),
    [("theirs", ["makedirs"], "holds files"), ("lost+found", ["makedirs", "listdir"], "cannot be listed")],
)
def test_group_of_a_used_volume_changes_only_on_request(cluster, tmp_path, entry, denied, cause):
    (tmp_path / entry).mkdir()
    cluster.denied = denied
    with pytest.raises(SpecError, match=f"{cause}.* pass --set-volume-group"):
        cluster.submit(storage=URL)
    assert not cluster.has_set_group()
    cluster.submit(storage=URL, set_volume_group=True)
    assert cluster.has_set_group()
    assert cluster.items("pods") == []


@pytest.mark.parametrize("denied", [[], ["makedirs"]])
def test_group_of_an_empty_volume_changes_if_needed(cluster, tmp_path, denied):
    (tmp_path / "lost+found").mkdir()
    cluster.denied = denied
    cluster.submit(storage=URL)
    assert cluster.has_set_group() is bool(denied)


def test_broken_connection_does_not_change_the_group(cluster):
    cluster.errors[storage.CHECK_ACCESS] = KubectlError("", "connection reset")
    with pytest.raises(SpecError, match="connection reset"):
        cluster.submit(storage=URL, set_volume_group=True)
    assert not cluster.has_set_group()


@pytest.mark.parametrize("options", [{}, {"fresh": True}, {"resume": True}])
def test_folder_of_another_namespace_must_be_taken_over(cluster, tmp_path, options):
    cluster.submit(storage=URL)
    other = Cluster()
    other.namespace = "vision"
    with pytest.raises(SpecError, match=r"belongs to alice in namespace research; .* --take-over"):
        other.submit(storage=URL, **options)
    assert set(other.commands) == {"newest-checkpoint"}
    other.submit(storage=URL, take_over=True, **options)
    assert json.loads((tmp_path / "mine/train/owner.json").read_text()) == {"namespace": "vision", "submitter": "alice"}


def test_fresh_checks_the_owner_of_a_manifests_own_folder(cluster):
    cluster.submit(storage=URL)
    cluster.namespace = "vision"
    document = a_submission().with_options(storage=URL).manifest
    del document["spec"]["results"]
    with pytest.raises(SpecError, match="belongs to alice"):
        cluster.submit(Submission(document), fresh=True)


def test_colleague_in_the_same_namespace_is_warned(cluster):
    cluster.submit(storage=URL)
    cluster.submitter = "bob"
    cluster.submit(storage=URL)
    assert f"warning: {URL}/train was last used by alice in namespace research" in cluster.said


def test_corrupt_owner_record_blocks_only_deletion(cluster, tmp_path):
    cluster.submit(storage=URL)
    (tmp_path / "mine/train/owner.json").write_text("{")
    cluster.submit(storage=URL)
    with pytest.raises(SpecError, match="is corrupt"):
        cluster.submit(storage=URL, fresh=True)
    cluster.submit(storage=URL, fresh=True, take_over=True)


def test_fresh_clears_a_folder_without_an_owner(cluster, tmp_path):
    checkpoint = tmp_path / "mine/train/step-000000001"
    checkpoint.mkdir(parents=True)
    cluster.submit(storage=URL, fresh=True)
    assert (checkpoint.exists(), "close-results" in cluster.commands, cluster.said) == (False, True, [])


@pytest.mark.parametrize("old", ["crd", "operator"])
def test_old_cluster_is_refused_before_anything_is_deleted(cluster, old):
    earlier = cluster.submit()
    field = "spec.runPolicy.keepProgress"
    if old == "crd":
        cluster.errors["dry-run"] = KubectlError("BadRequest", f'strict decoding error: unknown field "{field}"')
    else:
        rejected = {"reason": "InvalidSpec", "message": f"{field}: unknown field"}
        cluster.verdict = lambda spec: rejected if "keepProgress" in spec["runPolicy"] else {"phase": "Suspended"}
    with pytest.raises(SpecError, match=r"is older than 0\.6\.0; upgrade its chart"):
        cluster.submit(storage=URL, fresh=True)
    assert (cluster.items(TRAININGS), cluster.commands) == ([earlier], [])
    assert all(copy["spec"]["runPolicy"]["suspend"] for copy in cluster.created[1:])


def test_script_gets_a_limit_on_restarts_without_progress(cluster, tmp_path):
    (tmp_path / "train.py").touch()
    submission = Submission.of_script(Script(tmp_path / "train.py"))
    assert cluster.submit(submission)["spec"]["runPolicy"] == {"noProgressSeconds": 1800}


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        ({}, "no operator has answered"),
        ({"observedGeneration": -1}, "no operator has answered"),
        ({"reason": "InvalidSpec", "message": "bad port"}, "bad port"),
    ],
)
def test_training_is_replaced_only_by_one_that_the_operator_accepts(cluster, monkeypatch, status, cause):
    monkeypatch.setattr(operator_check, "ANSWER_SECONDS", 0)
    earlier = cluster.submit()
    cluster.verdict = lambda _: status
    with pytest.raises(SpecError, match=cause):
        cluster.submit()
    assert cluster.items(TRAININGS) == [earlier]


def test_quota_on_trainings_does_not_block_a_replacement(cluster):
    earlier = cluster.submit()
    cluster.errors["create"] = KubectlError("Forbidden", "exceeded quota")
    assert cluster.submit() is not earlier
    assert any("could not check" in text for text in cluster.said)


def wanted_labels(pod):
    terms = pod["spec"].get("affinity", {}).get("podAffinity", {}).get(REQUIRED, ())
    return next((term["labelSelector"]["matchLabels"] for term in terms), None)


@pytest.mark.parametrize(
    ("modes", "options", "placed"),
    [
        (["ReadWriteOnce"], {"storage": URL}, [True, True]),
        (["ReadWriteOnce"], {"volumes": ["team:/data:ro"]}, [True, False]),
        (["ReadWriteOnce"], {"code_store": URL}, [True, False]),
        (["ReadWriteOnce", "ReadOnlyMany"], {"storage": URL}, [True, True]),
        (["ReadWriteOnce", "ReadOnlyMany"], {"volumes": ["team:/data:ro"]}, [False, False]),
        (["ReadWriteOnce", "ReadWriteMany"], {"storage": URL}, [False, False]),
    ],
)
def test_pods_of_a_single_node_claim_follow_the_workers(cluster, tmp_path, modes, options, placed):
    (tmp_path / "train.py").touch()
    cluster.set_modes(*modes)
    submission = Submission.of_script(Script(tmp_path / "train.py", gpus=1), tmp_path)
    worker, server = pods_of(cluster.submit(submission, **options))
    for pod, is_placed in zip((worker, server), placed, strict=True):
        assert (wanted_labels(pod) is not None, CLAIM_LABEL in pod["metadata"]["labels"]) == (is_placed, is_placed)
        assert (wanted_labels(pod) or {}).items() <= worker["metadata"]["labels"].items()
    assert any("must fit on one node" in text for text in cluster.said) is placed[0]
    if placed[1]:
        assert wanted_labels(server)[shared_claims.ROLE_LABEL] == "worker"
        assert "nvidia.com/gpu" in [toleration["key"] for toleration in server["spec"]["tolerations"]]


def test_server_of_a_gang_does_not_wait_for_a_worker(cluster):
    cluster.set_modes("ReadWriteOnce")
    submission = a_submission()
    submission.manifest["spec"]["gang"] = {"scheduler": "Volcano"}
    assert list(map(wanted_labels, pods_of(cluster.submit(submission, storage=URL)))) == [{CLAIM_LABEL: "c1"}] * 2


def test_single_pod_claim_is_refused_for_several_pods(cluster):
    cluster.set_modes("ReadWriteOncePod")
    cluster.submit(a_submission(workers=1), volumes=["team:/data"])
    for workers, options in ((2, {"volumes": ["team:/data"]}), (1, {"storage": URL})):
        with pytest.raises(SpecError, match="ReadWriteOncePod, but 2 pods would mount it"):
            cluster.submit(a_submission(workers=workers), **options)


def test_temporary_pod_joins_the_pod_that_has_the_volume(cluster):
    spec = {"volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "team"}}], "tolerations": [{"key": "gpu"}]}
    for phase in ("Succeeded", "Pending", "Running"):
        cluster.create("pods", {"metadata": {}, "spec": spec | {"nodeName": phase}})["status"]["phase"] = phase
    cluster.set_modes("ReadWriteOnce")
    with storage.opened(cluster, Location.of_url(URL)):
        pod = cluster.created[-1]["spec"]
    (term,) = pod["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert (term["matchFields"][0]["values"], pod["tolerations"]) == (["Running"], spec["tolerations"])
    cluster.set_modes("ReadWriteOncePod")
    with pytest.raises(SpecError, match="pod pod-2 uses it"), storage.opened(cluster, Location.of_url(URL)):
        pass


@pytest.mark.parametrize("options", [{}, {"volumes": ["team:/data:ro"]}, {"code_store": URL}], ids=str)
def test_training_that_would_keep_nothing_replaces_nothing(cluster, tmp_path_factory, options):
    script = tmp_path_factory.mktemp("project") / "train.py"
    script.touch()
    earlier = cluster.submit(storage=URL)
    with pytest.raises(SpecError, match=r"would be kept; add --storage .* --follow, or pass --discard-results"):
        cluster.submit(Submission.of_script(Script(script)), discard_results=False, **options)
    assert cluster.get(TRAININGS, "train") is earlier


def test_results_are_kept_by_a_volume_or_by_a_client_that_may_fetch_them(cluster):
    cluster.submit(volumes=["team:/data"], discard_results=False)
    cluster.submit(a_submission().with_held_results(), discard_results=False)
    cluster.may_exec = lambda: False
    with pytest.raises(SpecError, match="mount a --volume, or pass --discard-results"):
        cluster.submit(a_submission().with_held_results(), discard_results=False)
