"""The sources of a manifest, and the search for its command."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline import cli
from paceline.launch.local import preflight
from paceline.launch.local.preflight import Request
from paceline_core.spec import DistributedTraining
from tests.support.runs import environment, manifest, write
from tests.support.trainer.runs import script

PACELINE = [sys.executable, "-P", "-m", "paceline.cli"]


def paceline(folder: Path, *words: str, **given: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*PACELINE, *words], cwd=folder, env=environment(), capture_output=True, text=True, timeout=100, **given
    )


@pytest.mark.slow
def test_script_next_to_the_manifest_is_found(tmp_path: Path) -> None:
    (tmp_path / "examples").mkdir()
    beside = "from pathlib import Path; print(Path('beside.txt').read_text())\n"
    (tmp_path / "examples/beside.txt").write_text("what lies beside it")
    write(tmp_path / "examples", beside + script(3, 0), manifest(["python", "train.py"], workers=1))
    done = paceline(tmp_path, "run", "examples/training.yaml")
    assert done.returncode == 0, done.stdout + done.stderr
    note = f"the command was not found in the current directory: the workers run in {tmp_path / 'examples'}, next to the manifest"
    assert note in done.stdout
    assert "[worker-0] what lies beside it" in done.stdout
    assert len(list(tmp_path.glob("runs/*/result.json"))) == 1, "results are where the user is"


def test_script_in_the_current_folder_takes_precedence(tmp_path: Path) -> None:
    (tmp_path / "examples").mkdir()
    write(tmp_path / "examples", "print('next to the manifest')", manifest(["python", "train.py"], workers=1))
    (tmp_path / "train.py").write_text("print('here'); raise SystemExit(3)")
    done = paceline(tmp_path, "run", "examples/training.yaml")
    assert "[worker-0] here" in done.stdout
    assert "next to the manifest" not in done.stdout


def test_missing_script_error_names_both_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "examples").mkdir()
    file = tmp_path / "examples/training.yaml"
    file.write_text(yaml.safe_dump(manifest(["python", "train.py"])))
    monkeypatch.chdir(tmp_path)
    assert cli.main(["run", str(file)]) == 2
    message = f"there is no script 'train.py' in {tmp_path}, nor next to the manifest in {tmp_path / 'examples'}"
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "is_there"),
    [
        ("-W ignore train.py", True),
        ("-X importtime -u train.py", True),
        ("-uWignore train.py", True),
        ("-um train", True),
        ("-um tarin", False),
        ("-uc 1 tarin.py", True),
        (".", True),
        ("-W ignore tarin.py", False),
    ],
)
def test_script_is_found_after_python_options(words: str, is_there: bool, tmp_path: Path) -> None:
    file = write(tmp_path, "", manifest(["python", *words.split()]))
    training = DistributedTraining.model_validate(yaml.safe_load(file.read_text()))
    assert bool(preflight._command_problems(Request(file, "", training, tmp_path), tmp_path)) is not is_there


def test_command_variables_expand_as_in_kubernetes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", "mine")
    document = manifest(["python", "train.py", "--lr=$(LR)", "$(GONE) $$(LR) $HOME $(date) $(TOKEN)"])
    document["spec"]["workers"]["template"]["spec"]["containers"][0]["env"] = [
        {"name": "BASE", "value": "0.1"},
        {"name": "LR", "value": "$(BASE)5"},
        {"name": "TOKEN", "valueFrom": {}},
    ]
    request = Request(tmp_path, "", DistributedTraining.model_validate(document), tmp_path)
    assert request.variables["LR"] == "0.15"
    assert request.command[2:] == ["--lr=0.15", "$(GONE) $(LR) $HOME $(date) mine"]


@pytest.mark.sweep
def test_manifest_can_come_from_stdin(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("print('begun'); raise SystemExit(3)")
    done = paceline(tmp_path, "run", "-", input=yaml.safe_dump(manifest(["python", "train.py"], workers=1)))
    assert done.returncode == 1
    assert "[worker-0] begun" in done.stdout, done.stdout + done.stderr
    assert paceline(tmp_path, "validate", "-", input="a: 1").stderr.startswith("/dev/stdin:1: ")


@pytest.mark.slow
def test_large_pod_template_runs(tmp_path: Path) -> None:
    document = manifest(["python", "train.py", "x" * 100_000], workers=1)
    template = document["spec"]["workers"]["template"]
    template["metadata"] = {"annotations": {"note": "x" * 200_000}}
    template["spec"]["containers"][0]["env"] = [{"name": f"V{i}", "value": "x" * 120_000} for i in range(3)]
    shown = "import os, sys; print([len(os.environ['V2']), len(sys.argv[1])])\n"
    file = write(tmp_path, shown + script(3, 0), document)
    done = paceline(tmp_path, "run", str(file))
    assert done.returncode == 0, done.stdout + done.stderr
    assert "[worker-0] [120000, 100000]" in done.stdout
