"""The examples train to what they promise."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from safetensors.torch import load_file

from paceline_core.manifest.validation import training
from paceline_core.modes import MODES
from tests.support import simulated_device
from tests.support.runs import command, environment, manifest, write
from tests.support.script_edits import edited

EXAMPLES = Path(__file__).parents[2] / "manifests/examples"
PRETRAINED = "EleutherAI/pythia-14m"  # the smallest that learns at once: 28 MB to download


def test_every_strategy_has_an_example() -> None:
    covered = {training(yaml.safe_load(path.read_text())).spec.mode for path in EXAMPLES.glob("*.yaml")}
    assert covered == {*MODES}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "digits",
        "digits-async",
        "digits-allreduce",
        "digits-backup-workers",
        "digits-stale-synchronous",
        "digits-ringmaster",
        "digits-delay-adaptive",
        "digits-local-steps",
    ],
)
def test_digits_examples_reach_97_percent_accuracy(tmp_path: Path, name: str) -> None:
    subprocess.run(command(EXAMPLES / f"{name}.yaml", tmp_path / "run"), env=environment(), check=True, timeout=280)
    assert json.loads((tmp_path / "run/result.json").read_text())["reported"]["accuracy"] >= 0.97


@pytest.mark.slow
def test_language_model_learns_and_resumes_exactly(tmp_path: Path) -> None:
    text = edited((EXAMPLES / "language.yaml").read_text(), {"language]": "language, --steps, '12']"})
    (tmp_path / "short.yaml").write_text(text + "  checkpoint: {everySteps: 8}\n")
    results = []
    for name, more in (("run", []), ("resumed", ["--resume", str(tmp_path / "run")])):
        whole = command(tmp_path / "short.yaml", tmp_path / name, *more)
        subprocess.run(whole, env=environment(), check=True, timeout=280)
        results.append(json.loads((tmp_path / name / "result.json").read_text()))
    assert results[0]["reported"]["bits_per_byte"] < 5.5
    assert [result["version"] for result in results] == [12, 12]
    assert results[0]["weights_sha256"] == results[1]["weights_sha256"]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_word_vectors_example_finds_related_words(tmp_path: Path) -> None:
    file = tmp_path / "word-vectors.yaml"
    file.write_text((EXAMPLES / file.name).read_text().replace("/tmp/checkpoints", str(tmp_path / "checkpoints")))
    whole = command(file, tmp_path / "run")
    done = subprocess.run(whole, env=environment(), stdout=subprocess.PIPE, text=True, timeout=590)
    assert done.returncode == 0, done.stdout
    first, *_, last = (float(loss) for loss in re.findall(r"step \d+: loss ([\d.]+)", done.stdout))
    assert last < 0.6 * first
    nearest = {word: others.split(", ") for word, others in re.findall(r"nearest to (\w+): (.+)", done.stdout)}
    for word, related in {"month": "year", "stdout": "stderr", "encode": "decode", "true": "false"}.items():
        assert related in nearest[word], done.stdout


@pytest.fixture(scope="session")
def pretrained() -> str:
    """Download the pretrained model, or skip the test, and return the model's name."""
    from huggingface_hub import snapshot_download

    try:
        snapshot_download(PRETRAINED, allow_patterns=["*.json", "*.safetensors"])
    except OSError as error:
        pytest.skip(f"machine: {PRETRAINED} cannot be downloaded from huggingface.co: {error}")
    return PRETRAINED


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", ["Synchronous", *(pytest.param(name, marks=pytest.mark.sweep) for name in ("AllReduce", "LocalSteps"))]
)
@pytest.mark.cluster
def test_fine_tuning_lowers_a_pretrained_models_loss(tmp_path: Path, pretrained: str, strategy: str) -> None:
    example = yaml.safe_load((EXAMPLES / "fine-tuning.yaml").read_text())
    [trainer] = example["spec"]["workers"]["template"]["spec"]["containers"]
    script = [*trainer["command"], "--model", pretrained, "--characters", "10000", "--length", "32", "--save", "tuned"]
    how = command(write(tmp_path, "", manifest(script, strategy)), tmp_path / "run")
    done = subprocess.run(how, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True, timeout=230)
    assert done.returncode == 0, done.stdout
    before, after = (float(loss) for loss in re.findall(r"(?:before|after): loss ([\d.]+)", done.stdout))
    assert after < before
    files = (tmp_path / "tuned/model.safetensors", tmp_path / "run/weights.safetensors")
    saved, ours = (load_file(file)["gpt_neox.final_layer_norm.weight"] for file in files)
    assert saved.equal(ours)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_lora_example_survives_a_kill_and_its_loss_falls(tmp_path: Path) -> None:
    file = tmp_path / "lora.yaml"
    file.write_text((EXAMPLES / file.name).read_text().replace("/tmp/checkpoints", str(tmp_path / "checkpoints")))
    whole = command(file, tmp_path / "run", "--kill", "worker-1@20s")
    done = subprocess.run(whole, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True, timeout=890)
    assert done.returncode == 0, done.stdout
    assert "worker-1: was killed" in done.stdout
    before, *_, after = (float(loss) for loss in re.findall(r"'eval_loss': '([\d.]+)'", done.stdout))
    assert after < before - 0.2
    assert (tmp_path / "lora-adapter/adapter_model.safetensors").exists()


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(1500)
def test_sharded_gpt2_survives_a_kill_and_its_result_loads(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from paceline.examples.fine_tuning import TEST_WINDOWS, mean_loss, windows

    file = tmp_path / "sharded-gpt2.yaml"
    file.write_text((EXAMPLES / file.name).read_text().replace("/tmp/checkpoints", str(tmp_path / "checkpoints")))
    whole = command(file, tmp_path / "run", "--kill", "worker-1@40s")
    done = subprocess.run(whole, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True, timeout=1400)
    assert done.returncode == 0, done.stdout
    assert "worker-1: was killed" in done.stdout
    before, *_, after = (float(loss) for loss in re.findall(r"(?:before|after): loss ([\d.]+)", done.stdout))
    assert after < before - 0.2
    text = SimpleNamespace(text=Path(os.__file__).parent, files="*.py", characters=25_000, length=64)
    test = windows(AutoTokenizer.from_pretrained(tmp_path / "run"), text)[-TEST_WINDOWS:]
    assert mean_loss(AutoModelForCausalLM.from_pretrained(tmp_path / "run"), test) == pytest.approx(after, abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("example", "module", "needs"),
    [
        ("fine_tuning", "transformers", "the library transformers: pip install transformers"),
        ("digits", "sklearn", "the extra `examples`: pip install '/path/to/paceline[examples]'"),
    ],
)
def test_example_names_its_missing_dependency(example: str, module: str, needs: str) -> None:
    without = f"import runpy, sys; sys.modules['{module}'] = None; sys.argv = ['']; "
    without += f"runpy.run_module('paceline.examples.{example}', run_name='__main__')"
    done = subprocess.run([sys.executable, "-P", "-c", without], capture_output=True, text=True, timeout=60)
    assert done.stderr == f"this example needs {needs}\n"


@pytest.mark.slow
def test_digits_example_runs_standalone() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "paceline.examples.digits", "--epochs", "3"], capture_output=True, text=True, timeout=60
    )
    assert "test accuracy 9" in done.stdout, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("example", ["digits --epochs 1", "language --steps 1 --batch-size 1"])
def test_example_uses_the_simulated_device(example: str, tmp_path: Path) -> None:
    name, *arguments = example.split()
    code = f"import torch, paceline.examples.{name} as e; e.main(); assert torch.sim.max_memory_allocated()"
    how = [sys.executable, "-c", code, *arguments, "--save", tmp_path / "weights"]
    subprocess.run(how, env=environment() | simulated_device.variables(), check=True, timeout=280)
    assert load_file(tmp_path / "weights")
