"""A run folder is private to its owner, and its copy of the manifest holds no secrets."""

import os
import stat
import subprocess
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline import cli
from paceline.base import manifest
from paceline.base.files import private_writing
from paceline.base.manifest.redaction import masked, redacted
from paceline_core.manifest.secret_values import HIDDEN, looks_secret
from tests.support.runs import command, environment, write
from tests.support.runs import manifest as a_training
from tests.support.script_edits import edited
from tests.support.seeds import examples

from . import folders
from .manifests import with_container

VARIABLES = """
      - {name: TOKEN, value: hunter2} # why
      - name: LEARNING_RATE
        value: "0.1"
      - {"name": "A_KEY","value":"hunter3"}
      - name: CERTIFICATE
        value: |
          hunter4
          hunter5
      - value: &same hunter6
        name: PASSWORD
      - {name: AGAIN_SECRET, value: *same}
      - {name: URL, value: 'postgres://me:hunter7@db/x'}
      - {<<: *base, name: B_TOKEN}
      - {name: C_TOKEN, value: ""}
      - {name: D_TOKEN, valueFrom: {secretKeyRef: {name: x, key: y}}}
      - name: E_TOKEN
        value: 'hunter8
          hunter9'
"""
TEXT = f"""# a comment
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: t
  annotations:
    base: &base {{name: X, value: hunter1}}
    kubectl.kubernetes.io/last-applied-configuration: |
      {{"env": [{{"name": "TOKEN", "value": "hunter10"}}]}}
spec:
  topology: ParameterServer
  workers:
   template:
    spec:
     containers:
     - name: trainer
       env: {edited(VARIABLES, {chr(10): chr(10) + " "})[:-1]}
       command: [python, train.py]
"""


def test_manifest_copy_masks_secrets() -> None:
    out = masked(TEXT)
    assert "hunter" not in out
    assert "# a comment" in out
    assert "{name: TOKEN, value: (not shown)} # why" in out
    container = manifest.one(out, Path("x")).spec.workers.template.spec.containers[0]
    values = {v.name: v.value for v in container.env}
    assert values["LEARNING_RATE"] == "0.1"
    assert values["C_TOKEN"] == values["D_TOKEN"] == ""
    assert {name for name, value in values.items() if value == HIDDEN} == {
        "TOKEN",
        "A_KEY",
        "CERTIFICATE",
        "PASSWORD",
        "AGAIN_SECRET",
        "URL",
        "B_TOKEN",
        "E_TOKEN",
    }
    assert masked(out) == out
    assert "hunter" not in redacted(TEXT)


def test_manifest_without_secrets_is_copied_unchanged() -> None:
    text = with_container("env: [{name: EPOCHS, value: '3'}]").replace("\n", "   # why\n", 1)
    assert masked(text) == text


@pytest.mark.parametrize(
    ("name", "value", "looks"),
    [
        ("HF_TOKEN", "x", True),
        ("AWS_SECRET_ACCESS_KEY", "x", True),
        ("WANDB_API_KEY", "x", True),
        ("dbPassword", "x", True),
        ("KEY", "x", True),
        ("PASS", "x", True),
        ("DATABASE", "mysql://u:p@h/d", True),
        ("A", "-----BEGIN PRIVATE KEY-----", True),
        ("A", "ghp_0123456789abcdef", True),
        ("EPOCHS", "3", False),
        ("DATA", "https://example.org/x", False),
        ("PATH", "/usr/bin", False),
        ("BATCH", "64", False),
        ("OMP_NUM_THREADS", "1", False),
        ("PYTHONPATH", "src:lib", False),
    ],
)
def test_secrets_are_recognized_by_name_or_value(name: str, value: str, looks: bool) -> None:
    assert looks_secret(name, value) is looks


VALUE = st.sampled_from(
    [
        "hunter2",
        "'hunter2'",
        '"hunter2"',
        "|\n          hunter2\n",
        "&a hunter2",
        "!!str hunter2",
        ">-\n          hunter2",
        "'hunter2\n\n          b'",
    ]
)
SPACE = st.sampled_from([" ", "   ", " # hunter0 is no value\n          "])


@settings(deadline=None, max_examples=examples(200))
@given(st.lists(st.tuples(st.booleans(), SPACE, VALUE), min_size=1, max_size=4))
def test_secrets_are_masked_in_any_yaml_style(variables: list[tuple[bool, str, str]]) -> None:
    rows = ""
    for number, (first, space, value) in enumerate(variables):
        value = value.replace("&a", f"&a{number}")
        named, valued = f"name: TOKEN_{number}\n", f"value:{space}{value}\n"
        rows += f"       - {valued}         {named}" if first else f"       - {named}         {valued}"
    text = edited(TEXT, {TEXT[TEXT.index("       - {name: TOKEN") : TEXT.index("       command")]: rows})
    manifest.one(text, Path("x"))
    out = masked(text)
    assert "hunter2" not in out
    assert {v.value for v in manifest.one(out, Path("x")).spec.workers.template.spec.containers[0].env} == {HIDDEN}


def test_validation_errors_omit_variable_values(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for number, env in enumerate(
        ("[{name: PIN, value: 4711}]", "{PIN: 4711}", "'PIN=4711'", "[4711]", "[{value: '4711'}]")
    ):
        file = tmp_path / f"{number}.yaml"
        file.write_text(with_container(f"env: {env}"))
        assert cli.main(["validate", str(file)]) == 2
        err = capsys.readouterr().err
        assert ".env" in err
        assert "4711" not in err


def test_redacted_manifest_copy_cannot_be_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "m.yaml").write_text(masked(with_container("env: [{name: TOKEN, value: hunter2}]")))
    assert cli.main(["run", str(tmp_path / "m.yaml"), "--run-dir", str(tmp_path / "run")]) == 2
    assert "env: the value of TOKEN was redacted from this copy of the manifest" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (
            "[{name: TOKEN, value: hunter2}, {name: LR, value: '1'}]",
            "did not succeed",
        ),  # so the specification is the same
        ("[{name: TOKEN, value: another}, {name: LR, value: '1'}]", "did not succeed"),
        ("[{name: TOKEN, value: hunter2}, {name: LR, value: '2'}]", "used a different spec"),
        ("[{name: LR, value: '1'}]", "used a different spec"),
    ],
)
@pytest.mark.parametrize("copied", [masked, str], ids=["masked", "by an older version"])
def test_replay_compares_specs_except_for_secrets(
    copied: object, given: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert callable(copied)

    def made(env: str) -> str:
        return edited(
            with_container(f"env: {env}"),
            {"topology: ParameterServer": "topology: ParameterServer, parameterServer: {strategy: Asynchronous}"},
        )

    folders.a_good_run(tmp_path / "run")
    (tmp_path / "run/result.json").unlink()
    (tmp_path / "run/manifest.yaml").write_text(copied(made("[{name: TOKEN, value: hunter2}, {name: LR, value: '1'}]")))
    (tmp_path / "m.yaml").write_text(made(given))
    assert (
        cli.main(["run", str(tmp_path / "m.yaml"), "--replay", str(tmp_path / "run"), "--run-dir", str(tmp_path / "x")])
        == 2
    )
    assert message in capsys.readouterr().err


def test_private_writing_sets_owner_only_permissions(tmp_path: Path) -> None:
    before = os.umask(0o022)
    try:
        with private_writing.owner_only() as umask:
            (tmp_path / "a").write_text("")
        assert umask == 0o022
        (tmp_path / "b").write_text("")
        private_writing.replace(tmp_path / "c", b"")
        private_writing.write_output(tmp_path / "d", b"")
    finally:
        assert os.umask(before) == 0o022
    assert [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in "abcd"] == [0o600, 0o644, 0o600, 0o644]


SCRIPT = """
import os, torch, paceline
open(os.environ["OUT"], "w").write(os.environ["MY_TOKEN"])
model = torch.nn.Linear(2, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
for _ in range(3):
    optimizer.zero_grad()
    model(torch.ones(4, 2)).sum().backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_run_folder_is_private_but_script_files_are_not(strategy: str, tmp_path: Path) -> None:
    data = a_training(["python", "train.py"], strategy)
    data["spec"]["workers"]["template"]["spec"]["containers"][0]["env"] = [
        {"name": "MY_TOKEN", "value": "hunter2"},
        {"name": "OUT", "value": str(tmp_path / "out.txt")},
    ]
    file = write(tmp_path, SCRIPT, data)
    done = subprocess.run(
        command(file, tmp_path / "run"),
        umask=0o022,
        cwd=tmp_path,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stdout
    assert "hunter2" not in done.stdout
    assert (tmp_path / "out.txt").read_text() == "hunter2"
    assert stat.S_IMODE((tmp_path / "out.txt").stat().st_mode) == 0o644
    assert cli.main(["report", str(tmp_path / "run")]) == 0
    for path in [tmp_path / "run", *(tmp_path / "run").rglob("*")]:
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path
        assert path.is_dir() or b"hunter2" not in path.read_bytes(), path
