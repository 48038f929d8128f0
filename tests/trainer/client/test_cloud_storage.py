"""Reading a record as on a real cloud: AWS profiles, GPU node pools, and buckets that are mounted as folders."""

import errno
import json
import os
import ssl
import sys
import threading
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from paceline.base import storage
from paceline.base.storage import object_store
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


def write_profile(settings):
    Path("~/.aws/config").expanduser().write_text(
        f"[profile team]\nregion = us-east-1\n{PROFILES['keys']}\n{settings}\n"
    )


@pytest.mark.parametrize(
    ("settings", "endpoint", "is_virtual"),
    [
        ("services = own\n[services own]\ns3 =\n  endpoint_url = http://localhost:2", "http://localhost:2", False),
        (
            "endpoint_url = http://localhost:1\nservices = own\n[services own]\ns3 =\n  endpoint_url = http://localhost:2",
            "http://localhost:2",
            False,
        ),
        (
            "endpoint_url = http://localhost:1\nservices = own\n[services own]\nsts =\n  endpoint_url = http://localhost:2",
            "http://localhost:1",
            False,
        ),
        ("endpoint_url = http://localhost:1\ns3 =\n  addressing_style = virtual", "http://team.localhost:1", True),
    ],
)
def test_profile_chooses_the_endpoint_as_the_aws_command_does(use_profile, settings, endpoint, is_virtual):
    use_profile("keys", "")
    write_profile(settings)
    config = object_store._opened.__wrapped__("s3://team").config
    assert (config["endpoint"], config["virtual_hosted_style_request"]) == (endpoint, str(is_virtual).lower())


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ("services = own", r"needs the section \[services own\]"),
        ("ca_bundle = missing.pem", "ca_bundle cannot be read"),
    ],
)
def test_broken_profile_is_refused(use_profile, settings, error):
    use_profile("keys", "")
    write_profile(f"endpoint_url = http://127.0.0.1:1\n{settings}")
    with pytest.raises(StoreRefused, match=error):
        object_store._opened.__wrapped__("s3://team")


def test_profiles_ca_bundle_is_trusted(use_profile, tmp_path):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=store")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), False)
    (tmp_path / "ca.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    (tmp_path / "key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (tmp_path / "private").mkdir()
    (tmp_path / "private/file").write_text("stored")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "ca.pem", tmp_path / "key.pem")
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.handle_request, daemon=True).start()
        use_profile("keys", "")
        write_profile(f"endpoint_url = https://127.0.0.1:{server.server_port}\nca_bundle = {tmp_path}/ca.pem")
        assert storage.of("s3://private", 0).read("file") == b"stored"


@pytest.mark.parametrize("kind", ["external_account", "impersonated_service_account"])
def test_unsupported_google_login_is_named(kind, tmp_path, monkeypatch):
    (tmp_path / "login.json").write_text(json.dumps({"type": kind}))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "login.json"))
    with pytest.raises(StoreRefused, match=f"credentials of the type {kind} are not supported: use a service account"):
        object_store._opened.__wrapped__("gs://team")  # This only builds the client, and sends nothing.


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
