"""The manual's recipes, all in one script, survive a kill with each kind of model, or are refused before a step."""

import csv
import json
import re
import shutil
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.compatibility.combinations import KINDS, REFUSED, SCRIPTS
from tests.support.references import made_once
from tests.support.runs import LONGEST_SECONDS, command, environment, manifest, write
from tests.support.trainer.accelerate_on_cpus import ALLOW_CPUS

RECIPES = Path(__file__).with_name("recipes")
DOCS = Path(__file__).parents[2] / "docs"
STEPS = 12
NO_TABLE_STATE = "optimizer.state_dict() lacks the state of embedding tables"


def source(script, kind):
    needs_gpu = script in ("trainer", "accelerate") and kind == "fsdp2"
    return needs_gpu * ALLOW_CPUS + (RECIPES / f"{script}_script.py").read_text()


def train(folder, text, kind, is_alone=False):
    shutil.copy(RECIPES / "task.py", folder)
    document = manifest(["python", "train.py"], KINDS[kind].mode, servers=2, checkpoint={"everySteps": 5})
    file = write(folder, text, document)
    words = [sys.executable, "train.py"] if is_alone else command(file, folder / "run")
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.run(words, cwd=folder, env=environment() | {"KIND": kind}, timeout=LONGEST_SECONDS, **pipes)


def one_process(factory, text, kind):
    def make(folder):
        done = train(folder, text, kind, is_alone=True)
        assert done.returncode == 0, done.stdout

    return made_once(factory, ["recipes", text, kind], make)


def check_same(file, expected):
    torch.testing.assert_close(load_file(file), load_file(expected), rtol=0, atol=1e-6)


def check_resumed(folder, expected):
    """Check the checkpoints, the measurements and the results of a run with a kill, and return its result."""
    result = json.loads((folder / "run/result.json").read_text())
    assert [restart["step"] for restart in result["restarts"]] == [5]
    assert (folder / "run/checkpoints/step-000000010/checkpoint.json").exists()
    with (folder / "run/steps.csv").open() as file:
        assert sum(int(row["step"]) == STEPS for row in csv.DictReader(file)) == 2
    for rank in (0, 1):
        check_same(folder / f"results-{rank}.safetensors", expected / "results-0.safetensors")
    check_same(folder / "run/weights.safetensors", expected / "model.safetensors")
    return result


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("script", "kind"), [cell for cell in product(SCRIPTS, KINDS) if cell not in REFUSED])
@pytest.mark.sweep_except("loop-tensor", "accelerate-fsdp2", "trainer-table", "lightning-servers")
def test_killed_script_equals_one_process(tmp_path, tmp_path_factory, script, kind):
    expected = one_process(tmp_path_factory, source(script, "ring"), "ring")
    assert load_file(expected / "results-0.safetensors")["epochs"] == 3
    done = train(tmp_path, source(script, kind), kind)
    assert done.returncode == 0, done.stdout
    result = check_resumed(tmp_path, expected)
    check_same(tmp_path / "model.safetensors", expected / "model.safetensors")
    saves_the_optimizer = kind == "table" and script in ("trainer", "lightning")
    assert [text.partition(",")[0] for text in result["warnings"]] == saves_the_optimizer * [NO_TABLE_STATE]


@pytest.mark.slow
def test_killed_script_that_copies_no_table_on_meta_equals_one_process(tmp_path, tmp_path_factory):
    text = re.sub(r"model\.(\w*state_dict)", r"model.head.\1", source("loop", "meta"))
    expected = one_process(tmp_path_factory, text, "meta")
    done = train(tmp_path, re.sub(r"(?s)\nweights = get_model.*?# end", "", text), "meta")
    assert done.returncode == 0, done.stdout
    assert check_resumed(tmp_path, expected)["warnings"] == []


@pytest.mark.slow
@pytest.mark.parametrize(("script", "kind"), REFUSED)
def test_unsupported_model_is_refused_before_the_first_step(tmp_path, script, kind):
    done = train(tmp_path, source(script, kind), kind)
    result = json.loads((tmp_path / "run/result.json").read_text())
    assert REFUSED[script, kind] in result["error"]["message"], done.stdout
    assert not result["version"]


def test_manual_quotes_the_recipes():
    recipes = re.findall(r"^# recipe: (\S+)\n(.*?)\n+# end", source("loop", "ring"), re.MULTILINE | re.DOTALL)
    assert len(recipes) == 5
    assert [code for page, code in recipes if code not in (DOCS / page).read_text()] == []
