"""Reading a record as on a real cloud: AWS profiles, GPU node pools, and buckets that are mounted as folders."""

import errno
import json
import os
import sys
from pathlib import Path

import pytest

from paceline.base import storage
from paceline.client import Script, pod_settings
from paceline.client import storage as client_storage
from paceline.client.records import RecordAddress
from paceline.client.training_info import TrainingInfo
from paceline_core.errors import StoreRefused
from paceline_core.lifecycle.launch import Role
from paceline_operator.objects.pods import PodBuilder, Subject
from tests.support import s3

PROCESS = json.dumps({"Version": 1, "AccessKeyId": s3.ACCESS, "SecretAccessKey": s3.SECRET})
PROFILES = {
    "keys": f"aws_access_key_id = {s3.ACCESS}\naws_secret_access_key = {s3.SECRET}",
    "process": f'credential_process = {sys.executable} -c \'print("""{PROCESS}""")\'',
    "sso": "sso_start_url = https://sso.example.com/start\nsso_region = us-east-1\nsso_account_id = 1\nsso_role_name = reader",
}


@pytest.fixture
def use_profile(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))

    def use(kind, endpoint):
        (tmp_path / ".aws").mkdir(exist_ok=True)
        (tmp_path / ".aws/config").write_text(
            f"[profile team]\nregion = us-east-1\nendpoint_url = {endpoint}\n{PROFILES[kind]}\n"
        )
        monkeypatch.setenv("AWS_PROFILE", "team")

    return use


@pytest.mark.parametrize("kind", ["keys", "process"])
def test_s3_is_read_with_a_profile(s3_server, use_profile, kind):
    use_profile(kind, s3_server.endpoint)
    bucket = s3_server.bucket()
    (s3_server.folder / bucket / "file").write_text("stored")
    assert storage.of(f"s3://{bucket}", 0).read("file") == b"stored"


def test_missing_sso_login_names_the_profile_and_the_cure(use_profile):
    use_profile("sso", "http://127.0.0.1:1")
    with pytest.raises(StoreRefused, match=r"profile team has no usable credentials .*`aws sso login`"):
        storage.of("s3://bucket-without-login", 0)


def test_pod_that_reads_a_volume_stays_off_the_gpu_nodes():
    resource = Script("train.py", gpus=8).manifest()
    resource["metadata"] |= {"namespace": "team", "uid": "0" * 32}
    resource["spec"]["record"] = {"to": "pvc://team/runs"}
    template = resource["spec"]["workers"]["template"]
    template["metadata"] = {"annotations": {"gke-gcsfuse/volumes": "true", "networking.gke.io/interfaces": "[]"}}
    zone = {"topology.kubernetes.io/zone": "a"}
    template["spec"]["nodeSelector"] = zone | {
        "cloud.google.com/gke-accelerator": "h100",
        "cloud.google.com/gke-nodepool": "big",
    }
    subject = Subject.of(resource)
    for role in (Role.WORKER, Role.COORDINATOR):
        assert pod_settings.volume_of_claim(PodBuilder(subject, role, 0).pod(0)["spec"], "team")

    location = RecordAddress.of_training(
        TrainingInfo(resource | {"status": {"record": subject.record.to_status()}})
    ).location
    assert location.url == f"pvc://team/runs/train/record/{'0' * 32}"
    pod = client_storage._pod("team", location.like)
    assert (pod["spec"]["nodeSelector"], pod["metadata"]["annotations"]) == (zone, {"gke-gcsfuse/volumes": "true"})


def test_mount_that_cannot_rename_is_named_and_gets_no_more_files(tmp_path, monkeypatch):
    def refuse(number):
        def call(*_, **__):
            raise OSError(number, os.strerror(number))

        return call

    monkeypatch.setattr(os, "replace", refuse(errno.ENOSYS))
    monkeypatch.setattr(Path, "unlink", refuse(errno.EPERM))
    store = storage.of(str(tmp_path))
    for _ in range(3):
        with pytest.raises(StoreRefused, match="as with Mountpoint for S3: name the bucket itself, as in s3://"):
            store.write("piece", b"data")
    assert len(os.listdir(tmp_path)) == 1
