"""The commands in the getting-started pages exist, and the second tutorial's script runs."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from paceline.cli.commands import _parser
from tests.support.runs import environment, eventually
from tests.support.script_edits import edited
from tests.support.seeds import is_sweep

ROOT = Path(__file__).parents[1]
PAGES = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *sorted((ROOT / "contributing").glob("*.md")),
    *sorted((ROOT / "docs").rglob("*.md")),
]
TUTORIAL = (ROOT / "docs/tutorial-distribute.md").read_text()
TARGETS = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def commands(page: Path) -> list[list[str]]:
    """Return a page's shell commands as lists of words, with continued lines joined."""
    text = "\n".join(re.findall(r"```sh\n(.*?)```", page.read_text(), re.DOTALL)).replace("\\\n", " ")
    return [words for line in text.splitlines() if (words := shlex.split(line, comments=True))]


def needs_endless_training(words: list[str]) -> bool:
    """Return True for the commands that profile a running training."""
    return words[1] == "profile"


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_documented_commands_and_make_targets_exist(page: Path) -> None:
    for words in commands(page):
        if Path(words[0]).name == "paceline":
            _parser().parse_args(words[1:])
        elif words[0] == "make":
            assert {word for word in words[1:] if "=" not in word} <= TARGETS, words


def test_tutorial_cluster_commands_exist() -> None:
    typed = re.findall(
        r"^\$ paceline (.*?)(?: +#.*)?$", TUTORIAL + (ROOT / "docs/history.md").read_text(), re.MULTILINE
    )
    assert typed
    for line in typed:
        _parser().parse_args(shlex.split(line))


def test_help_lists_every_command_once_with_the_everyday_ones_first() -> None:
    parser = _parser()
    listed = re.findall(r"^  ([a-z-]+)  +\S", parser.format_help(), re.MULTILINE)
    assert sorted(listed) == sorted(parser.summaries)
    assert listed[:2] == ["run", "submit"]


def test_every_page_with_commands_has_a_test() -> None:
    """The tests are below, in tests/cluster/test_documented_commands.py and in tests/test_packaging.py."""
    here = {"README", "tutorial", "tutorial-distribute", "stragglers", "monitoring"}
    examples = {"frameworks", "torch-distributed"}  # The tests of lora.yaml and fsdp.yaml run these.
    examples.add("gpus")  # In tests/trainer/cli/doctor.
    examples.add("command")  # In tests/trainer/launch/command.
    examples.add("observe")  # In tests/trainer/diagnosis/observe.
    on_cluster = {
        "kubernetes",
        "operations",
        "security",
        "submit",  # In tests/cluster/test_submit.py.
        "experiments",  # In tests/cluster/test_experiments.py.
        *(page.stem for page in PAGES if page.parent.name == "runbooks"),
    }
    stacks = {"stacks"}  # tests/stacks/test_stacks.py installs DeepSpeed beside Paceline, and runs its manifest.
    assert {page.stem for page in PAGES if commands(page)} <= here | on_cluster | examples | stacks | {"CONTRIBUTING"}


def snippet(kind: str) -> str:
    """Return the first code block of this kind in the tutorial."""
    (text,) = re.findall(rf"```{kind}\n(.*?)```", TUTORIAL, re.DOTALL)[:1]
    return str(text)


def python(folder: Path, *arguments: str) -> str:
    how = [sys.executable, *arguments]
    done = subprocess.run(how, cwd=folder, env=environment(), capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


# Only the sweep runs these. In CI, tests/test_packaging.py runs the first, and the tutorial's run that kills a worker
# repeats the options of the other two.
PROVED_OTHERWISE = {
    ("run", "train.py", "--workers", "4"),
    ("run", "train.py", "--workers", "3"),
    ("run", "train.py", "--workers", "3", "--slow", "worker-2=30ms"),
}


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(700)
def test_tutorial_and_documented_commands_run_in_order(tmp_path: Path) -> None:
    """The digits examples train for one epoch on three workers. Other tests cover `observe`."""
    for example in shutil.copytree(ROOT / "manifests", tmp_path / "manifests").glob("examples/digits*.yaml"):
        document = yaml.safe_load(example.read_text())
        document["spec"]["workers"]["template"]["spec"]["containers"][0]["command"] += ["--epochs", "1"]
        document["spec"]["workers"]["replicas"] = 3  # The commands slow down worker-2.
        example.write_text(yaml.safe_dump(document))
    (tmp_path / "train.py").write_text(snippet("python"))
    (tmp_path / "mine.yaml").write_text(edited(snippet("yaml"), {'"5000"': '"1"'}))
    assert float(re.findall(r"epoch 9: ([\d.]+)%", python(tmp_path, "train.py"))[0]) > 90
    (tmp_path / "newest.pt").unlink()
    typed = [
        tuple(words[1:])
        for name in ("README.md", "docs/tutorial-distribute.md", "docs/stragglers.md", "docs/monitoring.md")
        for words in commands(ROOT / name)
        if Path(words[0]).name == "paceline" and not needs_endless_training(words)
    ]
    for arguments in dict.fromkeys(typed):
        if arguments in PROVED_OTHERWISE and not is_sweep():
            continue
        if "runs/second" in arguments:
            shutil.copytree(tmp_path / "runs/first", tmp_path / "runs/second")
        if "observe" not in arguments:
            python(tmp_path, "-m", "paceline.cli", *arguments)
    if is_sweep():
        python(tmp_path, "-m", "paceline.cli", "run", "mine.yaml")
    assert (tmp_path / "newest.pt").exists()
    saved, resumed = (tmp_path / "runs" / name / "weights.safetensors" for name in ("saved", "resumed"))
    assert saved.read_bytes() == resumed.read_bytes()
    (tmp_path / "load.py").write_text(re.findall(r"```python\n(.*?)```", TUTORIAL, re.DOTALL)[-1])
    assert float(python(tmp_path, "load.py").partition("%")[0]) > 90


ENDLESS = """
import pathlib, torch, paceline
model = torch.nn.Linear(1, 1)
paceline.distribute(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.0))
while not paceline.mean(float(pathlib.Path("stop").exists())):
    model(torch.ones(1)).backward()
    optimizer.step()
    pathlib.Path(f"stepping-{paceline.rank()}").touch()
"""


@pytest.mark.slow
def test_tuning_commands_profile_a_running_training(tmp_path: Path) -> None:
    """The command for a cluster is covered by tests/trainer/cli/test_profile.py."""
    (tmp_path / "train.py").write_text(ENDLESS)
    typed = filter(needs_endless_training, commands(ROOT / "docs/stragglers.md"))
    profiles = [[sys.executable, "-m", "paceline.cli", *words[1:]] for words in typed if "-n" not in words]
    assert profiles
    run = [sys.executable, "-m", "paceline.cli", "run", "train.py", "--workers", "2"]
    training = subprocess.Popen(run, cwd=tmp_path, env=environment())
    try:
        eventually((tmp_path / "stepping-0").exists)
        for how in profiles:
            subprocess.run(how, cwd=tmp_path, check=True, timeout=200)
    finally:
        (tmp_path / "stop").touch()
        assert training.wait(200) == 0
    assert list(tmp_path.glob("runs/*/profile-worker-0.json"))
    assert (tmp_path / "profile.json.gz").exists()


@pytest.mark.slow
def test_make_run_trains_the_trainer_example(tmp_path: Path) -> None:
    """Make only prints its recipe, so that the training can be forked. tests/test_packaging.py starts a real one."""
    for name in ("Makefile", "manifests", "pyproject.toml"):
        (tmp_path / name).symlink_to(ROOT / name)
    make_run = ["make", "run", f"VENV={sys.prefix}", "--assume-old=pyproject.toml", "--dry-run", "--no-print-directory"]
    training, *hints = subprocess.check_output(make_run, cwd=tmp_path, text=True).splitlines()
    program, *arguments = shlex.split(training)
    assert Path(program).samefile(Path(sys.prefix, "bin/paceline"))
    output = python(tmp_path, "-m", "paceline.cli", *arguments)
    assert "Succeeded" in output
    last, first = map(float, re.search(r"last loss ([\d.]+),.* first loss ([\d.]+)", output).groups())
    assert last < first / 2
    (next_command,) = re.findall(
        r"bin/paceline (run \S+)", subprocess.check_output(["sh", "-ec", "\n".join(hints)], cwd=tmp_path, text=True)
    )
    python(tmp_path, "-m", "paceline.cli", *next_command.split())
    result = next(tmp_path.glob("runs/digits-*/result.json"))
    assert json.loads(result.read_text())["reported"]["accuracy"] >= 0.97


@pytest.mark.slow
def test_first_tutorial_resumes_after_ctrl_c(tmp_path: Path) -> None:
    """tests/cluster/test_tutorial.py runs the page's other commands."""
    shutil.copytree(ROOT / "manifests/examples/trainer", tmp_path, dirs_exist_ok=True)
    first, again = ([*words[1:], "--steps", "300"] for words in commands(ROOT / "docs/tutorial.md")[:2])
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(
        [sys.executable, "-m", "paceline.cli", *first], cwd=tmp_path, env=environment(), **pipes
    ) as job:
        assert any("'loss'" in line for line in job.stdout)
        job.send_signal(signal.SIGINT)
        (step,) = re.findall(r"saved step (\d+) ", job.stdout.read())
    output = python(tmp_path, "-m", "paceline.cli", *again)
    assert f"resumed at step {step}, and ended at step 300" in output
