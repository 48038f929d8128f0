"""The values of a pod's Secrets appear neither in its logs, nor in its record, nor in its termination message."""

import gzip
import json
import sys

import pytest

from paceline.launch.record import stored_logs
from paceline.launch.record.stored_logs import LogQuery
from paceline.launch.record.stored_record import StoredRecord
from paceline_core.lifecycle.launch import Role
from paceline_operator.objects.pods import PodBuilder
from tests.operator.builders import a_spec, a_subject
from tests.support.records import launch_of, run_pod, settings_of

SECRETS = {
    "one": {"token": 'planted"0value'},
    "all": {"PASSWORD": "plant", "PORT": "5432", "HOME": sys.prefix},
    "mounted": {"credentials": "[default]\nsecret_key = planted1in2a3file4\n"},
}
SCRIPT = """
import os, sys
from paceline.diagnosis.probe import failure
token = os.environ.pop("TOKEN")
print("shown", token, repr(token), os.environ["DB_PASSWORD"], os.environ["DB_PORT"], os.environ["PLAIN"])
print("folder", os.environ["DB_HOME"])
print("shown", open("mount/credentials").read().split()[-1], [n for n in os.environ if "PASSWORD" in n], file=sys.stderr)
try:
    raise ValueError("x" * (failure.TEXT_LIMIT - 7) + token if sys.argv[1] == "cut" else f"{token} is refused")
except ValueError as error:
    if sys.argv[1] != "printed":
        failure.write(error, os.environ["PACELINE_TERMINATION_LOG"])
    raise
"""


def variables_of_a_pod(folder):
    """Return the template's and the masks' variables as the kubelet sets them in the operator's pod."""
    (folder / "mount").mkdir()
    (folder / "mount/credentials").write_text(SECRETS["mounted"]["credentials"])
    raw = a_spec()
    pod = raw["workers"]["template"]["spec"]
    pod["volumes"] = [{"name": "files", "projected": {"sources": [{"secret": {"name": "mounted"}}]}}]
    pod["containers"][0] |= {
        "env": [
            {"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "one", "key": "token"}}},
            {"name": "PLAIN", "value": "an ordinary value"},
        ],
        "envFrom": [{"prefix": "DB_", "secretRef": {"name": "all"}}],
        "volumeMounts": [{"name": "files", "mountPath": str(folder / "mount")}],
    }
    container = PodBuilder(a_subject(raw), Role.WORKER, 0).pod(0)["spec"]["containers"][0]
    variables = {each["prefix"] + key: value for each in container["envFrom"] for key, value in SECRETS["all"].items()}
    variables |= {
        each["name"]: each["value"] for each in container["env"] if each["name"] in ("PLAIN", "PACELINE_MASKED")
    }
    return variables | {"TOKEN": SECRETS["one"]["token"], "PACELINE_TERMINATION_LOG": str(folder / "message")}


@pytest.mark.parametrize("error", ["recorded", "cut", "printed"])
def test_values_of_the_pods_secrets_are_masked(tmp_path, monkeypatch, error):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "message").touch()
    to = tmp_path / "storage"
    command = f"{sys.executable} train.py {error}"
    code, errors = run_pod(to, launch_of("worker-0"), command, variables=variables_of_a_pod(tmp_path))
    assert code == 1
    log = b"".join(stored_logs.read(StoredRecord(settings_of(to).location), LogQuery("worker-0"))).decode()
    assert "shown *** '***' *** 5432 an ordinary value" in log
    assert "shown *** ['DB_PASSWORD']" in log
    assert f"folder {sys.prefix}" in log
    files = [path.read_bytes() for path in to.rglob("*") if path.is_file()]
    stored = b"".join(gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data for data in files).decode()
    message = (tmp_path / "message").read_text()
    assert "plant" not in errors + stored + message
    if error == "recorded":
        assert json.loads(message)["message"] == "*** is refused"
