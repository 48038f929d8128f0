"""A user follows docs/experiments.md with an unmodified Trainer script."""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.cluster.conftest import OWN_ONLY, ROOT, checkpoint_volume, kubectl
from tests.cluster.test_submit import a_user
from tests.support.script_edits import edited
from tests.trainer.keep_progress.jobs import SCRIPTS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), OWN_ONLY]
PAGE = (ROOT / "docs/experiments.md").read_text()
SMALL = (
    "--use_cpu --report_to none --disable_tqdm true --per_device_train_batch_size 4 --logging_steps 1 "
    "--eval_strategy steps --eval_steps 10 --save_steps 20 --lr_scheduler_type constant"
)


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)


def history(folder, key):
    rows = json.loads((folder / "trainer_state.json").read_text())["log_history"]
    return {row["step"]: row[key] for row in rows if key in row}


def test_sweep_is_ranked_by_its_evaluation_and_the_best_run_is_continued(trainings, tmp_path):
    user = a_user(trainings, tmp_path, "alice", "--clusterrole=edit")
    user.variables["PATH"] = f"{Path(sys.executable).parent}:{Path(shutil.which('kubectl')).parent}:/usr/bin:/bin"
    shutil.copy(SCRIPTS / "tuned_trainer.py", user.folder / "train.py")
    (user.folder / "h100.yaml").write_text(edited(blocks("yaml")[0], {"pool: h100": "kubernetes.io/hostname: node0"}))
    defaults = edited(blocks("toml")[0], {"pvc://team": "pvc://checkpoints"})
    (user.folder / "pyproject.toml").write_text(defaults + 'env = {PYTHONPATH = "/mnt/venv-packages"}\n')
    sweep, branch = blocks("sh")
    with checkpoint_volume(trainings) as volume:
        table = user.run("bash", "-ec", edited(sweep, {"--output_dir out": f"--output_dir out {SMALL}"}))
        outputs = {folder.name: folder / "results/shared/files/out" for folder in volume.glob("rate-*")}
        losses = {name: history(folder, "eval_loss")[40] for name, folder in outputs.items()}
        ranking = sorted(losses, key=losses.get)
        rows = re.findall(r"^(rate-\d+) +Succeeded .* (\S+) \(eval\) .* (0\.\d+) ", table, re.MULTILINE)
        assert rows == [(name, f"{losses[name]:.4g}", name.replace("rate-", "0.")) for name in ranking]
        assert len(rows) == 3
        spec = json.loads(kubectl("get", "dt", ranking[0], "-n", trainings.namespace, "-o", "json"))["spec"]
        assert spec["runPolicy"]["backoffLimit"] == 100
        assert spec["workers"]["template"]["spec"]["nodeSelector"] == {"kubernetes.io/hostname": "node0"}

        best = volume / ranking[0] / "results"
        before = {path: path.read_bytes() for path in best.rglob("*") if path.is_file()}
        output = user.run("bash", "-ec", branch)
        assert {path: path.read_bytes() for path in best.rglob("*") if path.is_file()} == before
        fetched = {path.name for path in (user.folder / "best").rglob("*") if path.is_file()}
        assert {"model.safetensors", "config.json"} <= fetched
        assert not list((user.folder / "best").rglob("checkpoint-*"))
        rate = float(ranking[0].replace("rate-", "0."))
        rates = history(volume / "lower/results/shared/files/out", "learning_rate")
        assert rates == {step: rate if step <= 40 else 0.0005 for step in range(1, 61)}
        assert f"branching from {ranking[0]}" in output
        assert output.count("deleted ") == 4

        listed = json.loads(re.search(r"^\[.*", user.paceline("list -l sweep=rates --sort loss -o json"), re.M)[0])
        assert not any(run["exists"] for run in listed)
        assert [(run["name"], run["loss"]) for run in listed if run["name"] != "lower"] == [
            (name, losses[name]) for name in ranking
        ]
        lower = next(run for run in listed if run["name"] == "lower")
        described = user.paceline(f"describe {lower['id']}")
        assert f"Branched from {ranking[0]}" in described
        assert f"--learning_rate: 0.0005 instead of {rate}" in described
