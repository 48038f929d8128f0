"""A file that shadows a module is ignored by Paceline's processes, and named if it breaks a worker."""

from pathlib import Path

import pytest

from paceline.launch.local.shadowed_modules import hint
from tests.support.runs import Run
from tests.support.trainer.runs import script

COMMAND = ["python", "train.py"]


@pytest.mark.slow
@pytest.mark.real_start
def test_servers_do_not_import_from_the_script_folder(run: Run, tmp_path: Path) -> None:
    for name in ("statistics", "csv"):  # which the servers use
        (tmp_path / f"{name}.py").write_text("mine = 'the file beside the script'\n")
    outcome = run("import statistics; print(statistics.mine)\n" + script(3, 0), workers=1)
    assert outcome.code == 0, outcome.output
    assert "[worker-0] the file beside the script" in outcome.output, "the script sees its own folder first"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["queue", "paceline"])
@pytest.mark.real_start
def test_shadowing_file_is_named_in_the_error(name: str, run: Run, tmp_path: Path) -> None:
    (tmp_path / f"{name}.py").write_text("")
    outcome = run(script(3, 0), workers=1)
    assert outcome.code == 1
    message = f"{tmp_path / name}.py shadows the module '{name}': rename it"
    assert message in outcome.result["error"]["message"], outcome.output


@pytest.mark.parametrize(
    ("error", "file", "has_hint"),
    [
        ("cannot import name 'Queue' from 'queue' (/x/queue.py)", "queue.py", True),
        ("cannot import name 'a' from partially initialized module 'json' (most likely ...)", "json.py", True),
        ("module 'numpy' has no attribute 'ndarray'", "numpy/__init__.py", True),
        ("No module named 'torch.nn'; 'torch' is not a package", "torch.py", True),
        ("module 'torch.nn' has no attribute 'Lin'", "train.py", False),  # the user's mistake
        ("module 'mine' has no attribute 'x'", "mine.py", False),  # there is no other of this name
        ("No module named 'mine'", "train.py", False),
    ],
)
def test_shadowing_hint_matches_only_shadowing_errors(error: str, file: str, has_hint: bool, tmp_path: Path) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    message = hint(error, tmp_path, COMMAND)
    assert (message is not None) == has_hint
    assert message is None or message.startswith(f"{tmp_path / file} shadows the module ")


def test_shadowing_hint_searches_the_scripts_subfolder(tmp_path: Path) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / "src/queue.py").touch()
    message = hint("cannot import name 'Queue' from 'queue'", tmp_path, ["python", "src/train.py"])
    assert message is not None
    assert message.startswith(str(tmp_path / "src/queue.py"))
