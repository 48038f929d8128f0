"""Submitting the README's example, a Trainer script and a torchrun command, as a user who has only `edit`."""

import json
import re
import subprocess

import pytest
import yaml
from safetensors.numpy import load_file

from tests.cluster.conftest import OWN_ONLY, ROOT, checkpoint_volume, training, wait_for
from tests.cluster.test_submit import a_user
from tests.cluster.venv_packages import MOUNT_POINT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), OWN_ONLY]
TOKEN = "token-for-this-test"
TRAINER = """
import os, pathlib, time, torch
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments
from paceline.integrations.transformers import Trainer

assert os.environ["HF_TOKEN"] == os.environ["WANDB_API_KEY"] != ""
torch.manual_seed(0)
tokens = torch.tensor(list(pathlib.Path("/data/text").read_bytes())).view(-1, 8)
model = GPT2LMHeadModel(GPT2Config(vocab_size=128, n_positions=8, n_embd=8, n_layer=1, n_head=1))

class AwaitTheKill(TrainerCallback):
    def on_step_end(self, arguments, state, control, **_):
        if state.global_step > 8 and not os.path.exists("/data/killed"):
            time.sleep(2)

def score(_):
    # The second evaluation is the best.
    print("step", trainer.state.global_step, "has the sum", model.lm_head.weight.double().sum().item())
    return {"score": float(trainer.state.global_step == 8)}

arguments = TrainingArguments(
    "out", per_device_train_batch_size=1, max_steps=40, use_cpu=True, report_to=[], learning_rate=0.01,
    eval_strategy="steps", eval_steps=4, save_steps=4, save_total_limit=2, disable_tqdm=True,
    load_best_model_at_end=True, metric_for_best_model="score",
)
rows = [{"input_ids": row, "labels": row} for row in tokens]
trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:2], compute_metrics=score, callbacks=[AwaitTheKill()])
trainer.train()
trainer.save_model("model")
"""
HANGS = """
import time, torch, torch.distributed as dist

def load_the_next_batch():
    time.sleep(3600)

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(10):
    if step == 5 and dist.get_rank() == 1:
        load_the_next_batch()
    model(torch.ones(1)).sum().backward()
    optimizer.step()
"""


@pytest.fixture
def user(trainings, tmp_path):
    return a_user(trainings, tmp_path, "alice", "--clusterrole=edit")


def test_readme_commands_work_in_the_clone(user):
    """The clone is a copy of the committed files, with the user's train.py."""
    readme = (ROOT / "README.md").read_text()
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT)
    subprocess.run(["xargs", "-0", "cp", "--parents", "-t", user.folder], input=names, cwd=ROOT, check=True)
    (words,) = re.findall(r"^\$ paceline (submit train\.py.*?) *(?:#.*)?$", readme, re.MULTILINE)
    assert "Succeeded: " in user.paceline(words)
    (results,) = user.folder.glob("runs/train-*")
    assert (results / "weights.safetensors").exists()


@pytest.mark.parametrize("in_s3", [True, False], ids=["s3", "volume"])
def test_trainer_loses_worker_0_and_its_best_model_is_downloaded(trainings, user, tmp_path, store, in_s3):
    user.variables |= store
    storage = "s3://team --secret s3-credentials" if in_s3 else "pvc://checkpoints --set-volume-group"
    (user.folder / "train.py").write_text(TRAINER)
    trainings.kubectl("create", "secret", "generic", "hf-token", f"--from-literal=HF_TOKEN={TOKEN}")
    viewer = a_user(trainings, tmp_path, "carol", "--clusterrole=view")
    # The test's image has only Paceline's own dependencies, and finds Transformers in this mount.
    variables = f"--env WANDB_API_KEY={TOKEN} --env PYTHONPATH={MOUNT_POINT}"
    with checkpoint_volume(trainings) as data:
        (data / "text").write_text("the quick brown " * 40)
        (data / "text").chmod(0o644)
        user.paceline(f"submit train.py --storage {storage} --secret hf-token --volume checkpoints:/data {variables}")
        wait_for(lambda: trainings.status("train").get("step", 0) > 8, "the best evaluation")
        (best,) = re.findall(r"step 8 has the sum (\S+)", trainings.kubectl("logs", "train-worker-0"))
        kinds = "all,distributedtrainings,configmaps,events,persistentvolumeclaims,serviceaccounts"
        visible = viewer.run("kubectl", "get", kinds, "-o", "json")
        assert "WANDB_API_KEY" in visible
        assert TOKEN not in visible
        trainings.kubectl("delete", "pod", "train-worker-0")
        (data / "killed").touch()
        assert "download the results with: " in user.paceline("logs train --follow")
        assert trainings.status("train")["failures"][0]["replica"] == "worker-0"
        user.paceline("delete train")
        user.paceline("download train -o results")
    for name in ("model/model.safetensors", "weights.safetensors"):
        weight = load_file(user.folder / "results" / name)["transformer.wte.weight"]
        assert weight.sum(dtype="float64") == pytest.approx(float(best), abs=1e-9)
    kept = {path.parent.name for path in user.folder.glob("results/out/*/model.safetensors")}
    assert kept == {"checkpoint-8", "checkpoint-40"}


def test_unmodified_script_under_torchrun_hangs_and_is_named(trainings, user):
    (user.folder / "train.py").write_text(HANGS)
    manifest = training("train", ["torchrun", "train.py"], workers=2, strategy="AllReduce", backoffLimit=0)
    manifest["spec"]["gradients"] = {"timeoutSeconds": 60}  # A busy node may need half of this to start the first step.
    (user.folder / "training.yaml").write_text(yaml.safe_dump(manifest))
    with checkpoint_volume(trainings):
        output = user.paceline("submit training.yaml --code . --storage pvc://checkpoints --follow", code=1)
    status = trainings.status("train")
    assert (status["reason"], "worker-1" in status["message"]) == ("WorkerHung", True), json.dumps(status)
    assert "load_the_next_batch" in output
    assert "warning: Paceline saves no checkpoints of a model that torch.distributed trains" in output
