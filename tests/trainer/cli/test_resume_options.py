"""`paceline run --resume RUN` continues with that run's options."""

import importlib
from pathlib import Path

import pytest

from paceline import cli
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import a_checkpoint

FIRST = "--workers 1 --strategy Synchronous --checkpoint-every 120s -- --rate 3"


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Prepare a run without starting its processes, and return its request, or None if it is refused."""
    monkeypatch.chdir(tmp_path)
    for name in ("train.py", "other.py"):
        Path(name).touch()
    requests = []
    launcher = importlib.import_module("paceline.launch.local.run")
    monkeypatch.setattr(launcher, "_run", lambda request, *_: requests.append(request))
    return lambda line: None if cli.main(["run", *line.split()]) else requests[-1]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("train.py --resume first", FIRST),
        ("train.py --resume first/checkpoints", FIRST),
        ("train.py --resume first/checkpoints/step-000000004", FIRST),
        ("train.py --resume first --workers 2", edited(FIRST, {"workers 1": "workers 2"})),
        ("train.py --resume first --checkpoint-every 0", edited(FIRST, {"120s": "0"})),
        ("train.py --resume first -- --rate 4", edited(FIRST, {"rate 3": "rate 4"})),
        ("train.py --resume first --", FIRST.removesuffix(" -- --rate 3")),
        ("other.py --resume first", FIRST.removesuffix(" -- --rate 3")),
        ("first/manifest.yaml --resume first", "--checkpoint-every 120s"),
    ],
)
def test_resume_inherits_the_options_that_the_command_line_omits(start, line, expected):
    start(f"train.py --run-dir first {FIRST}")
    a_checkpoint(Path("first/checkpoints"))
    resumed = start(line)
    assert resumed.options.words() == expected.split()
    assert resumed.training == start(f"{line.split()[0]} {expected}").training


def test_run_folder_does_not_choose_the_storage(start, capfd, tmp_path):
    first = start(f"train.py --run-dir first --storage saved {FIRST}")
    a_checkpoint(Path("saved/train"))
    assert start("train.py --resume first") is None
    assert f"add --storage {tmp_path}/saved" in capfd.readouterr().err
    resumed = start("train.py --resume first --storage saved")
    assert (resumed.training, resumed.resumed_step) == (first.training, 4)


@pytest.mark.parametrize("text", ["[", '{"strategy": "Other"}', '{"checkpoint_every": "soon"}', '{"arguments": 1}'])
def test_invalid_options_are_refused(start, capfd, text):
    start(f"train.py --run-dir first {FIRST}")
    Path("first/options.json").write_text(text)
    assert start("train.py --resume first") is None
    assert "options.json" in capfd.readouterr().err
