"""The words after `--` are a command, unless they start with a script or a manifest. Some settings are then refused."""

import shlex
from pathlib import Path

import pytest
import yaml

from paceline.cli import main
from paceline.cli.commands import _parser
from paceline_core.errors import SpecError
from paceline_core.manifest import validation
from paceline_core.manifest.launcher import NEEDS_PACELINE
from tests.support.command_launcher import REFUSED
from tests.support.runs import command_manifest, manifest


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job").write_text(yaml.safe_dump(manifest(["python", "train.py"])))
    Path("train.py").touch()
    Path("train.sh").write_text("#!/bin/sh\n# This replaces a DistributedTraining.\n")


@pytest.mark.parametrize("command", ["run", "submit"])
@pytest.mark.parametrize(
    ("line", "file", "arguments", "words"),
    [
        ("-- torchrun --workers 3 train.py -- x", None, "", "torchrun --workers 3 train.py -- x"),
        ("--workers 2 -- ./train.sh", None, "", "./train.sh"),
        ("-- yolo", None, "", "yolo"),
        ("-- train.py", "train.py", "", ""),
        ("--workers 2 -- train.py --lr 3", "train.py", "--lr 3", ""),
        ("train.py --workers 2 -- torchrun", "train.py", "torchrun", ""),
        ("-- missing.yaml", "missing.yaml", "", ""),
        ("-- job", "job", "", ""),
        ("-- -", "/dev/stdin", "", ""),
        ("job --", "job", "", ""),
    ],
)
def test_words_after_the_dashes_are_script_arguments_or_a_command(command, line, file, arguments, words):
    options = _parser().parse_args([command, *line.split()])
    found = options.file and str(options.file), shlex.join(options.arguments), shlex.join(options.words)
    assert found == (file, arguments, words)


@pytest.mark.parametrize("command", ["run", "submit"])
def test_help_shows_both_forms_and_one_is_required(command, capsys):
    for words, code in ((["--help"], 0), (["--"], 2), ([], 2)):
        with pytest.raises(SystemExit) as ended:
            main([command, *words])
        assert ended.value.code == code
        output = "".join(capsys.readouterr())
        assert "FILE [-- ARGUMENT ...]" in output
        assert "-- COMMAND ..." in output


@pytest.mark.parametrize(("verb", "program"), [("run", "sh"), ("submit", "only-in-the-image")])
def test_command_without_the_dashes_is_told_to_add_them(capsys, verb, program):
    with pytest.raises(SystemExit):
        main([verb, program, "train.sh"])
    assert f"there is no file {program}; to run a command, put -- before it" in capsys.readouterr().err


def test_submit_makes_one_pod_with_results_and_without_checkpoints(capsys):
    Path("pyproject.toml").write_text("[tool.paceline]\nstrategy = 'Synchronous'\ncheckpoint-every = 5\ngpus = 4")
    assert main(shlex.split("submit --dry-run --storage pvc://team -- sh -c 'torchrun $(date) train.py'")) == 0
    spec = validation.training(yaml.safe_load(capsys.readouterr().out)).spec
    assert (spec.runs_command, spec.workers.replicas, spec.workers.gpus) == (True, 1, 4)
    assert (spec.checkpoint, spec.stores_results) == (None, True)
    assert spec.workers.template.spec.containers[0].command == ("sh", "-c", "torchrun $$(date) train.py")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("run -- trochrun train.py", "the command: there is no program 'trochrun'"),
        ("run -- ./train.sh", "is not executable: chmod +x it"),
        ("run -- python missing.py", "there is no script 'missing.py'"),
        ("run --strategy Synchronous -- true", "--strategy does not apply to a command"),
        ("run --storage saved -- true", "--storage does not apply to a command"),
        ("run --keep-progress --resume nowhere -- true", "not the folder of a run with --keep-progress"),
        ("run --slow worker-0=1ms -- true", "--slow does not apply with spec.workers.launcher: Command"),
        ("submit --dry-run --checkpoint-every 5 -- true", "--checkpoint-every does not apply to a command"),
    ],
)
def test_bad_command_line_is_refused_before_anything_starts(line, message, capsys):
    assert main(line.split()) == 2
    assert message in capsys.readouterr().err
    assert not list(Path().glob("runs/*"))


@pytest.mark.parametrize("field", REFUSED)
def test_setting_that_needs_pacelines_launcher_is_refused_by_name(field):
    assert REFUSED.keys() == {"topology", *NEEDS_PACELINE}
    document = command_manifest(["true"])
    REFUSED[field](document["spec"])
    with pytest.raises(SpecError, match=f"(?=.*`{field})(?=.*`workers.launcher: Command`)"):
        validation.training(document)
