"""Unmodified scripts that save and resume their own checkpoints, on real pods."""

import re
import subprocess
import sys

import pytest
import yaml

from tests.cluster.conftest import OWN_ONLY, checkpoint_volume, once, training, wait_for
from tests.cluster.test_submit import user  # noqa: F401
from tests.cluster.venv_packages import MOUNT_POINT

pytestmark = [pytest.mark.slow, pytest.mark.sweep, pytest.mark.timeout(1200), OWN_ONLY]
PAUSE = """
import os, time, torch, torch.distributed as dist

def saved(step):
    if step == 12 and "PACELINE_RUN_ID" in os.environ:
        dist.barrier()
        print("waiting for the kill")
        time.sleep(3600)

torch.manual_seed(0)
"""
TRAINER = """
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

class Pause(TrainerCallback):
    def on_save(self, arguments, state, control, **_):
        saved(state.global_step)

# On a CPU, Trainer loads a distributed run's optimizer to the device "cpu:0", which torch does not know.
torch.serialization.register_package(0, lambda _: None, lambda storage, tag: storage if tag.startswith("cpu") else None)
model = GPT2LMHeadModel(GPT2Config(vocab_size=128, n_positions=8, n_embd=8, n_layer=1, n_head=1))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(128, (80, 8))]
arguments = TrainingArguments(
    "output", per_device_train_batch_size=1, max_steps=20, use_cpu=True, report_to=[], learning_rate=0.01,
    save_steps=4, save_total_limit=2, disable_tqdm=True, ddp_backend="gloo",
)
last = get_last_checkpoint("output") if os.path.isdir("output") else None
Trainer(model, arguments, train_dataset=rows, callbacks=[Pause()]).train(last)
print("weights:", sum(p.double().sum().item() for p in model.parameters()).hex() + ";")
dist.destroy_process_group()
"""
FSDP = """
import shutil, torch.distributed.checkpoint as dcp
from pathlib import Path
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

dist.init_process_group("gloo")
model = torch.nn.Linear(8, 8)
torch.distributed.fsdp.fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
state = lambda: dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer)))
first = max((int(path.name[11:]) for path in Path("output").glob("checkpoint-*")), default=0)
if first:
    dcp.load(loaded := state(), checkpoint_id=f"output/checkpoint-{first}")
    set_state_dict(model, optimizer, **loaded)
for step in range(first + 1, 21):
    model(torch.full((8,), step + dist.get_rank() / 2)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 4 == 0:
        dcp.save(state(), checkpoint_id=f"output/checkpoint-{step}")
        if dist.get_rank() == 0:
            shutil.rmtree(f"output/checkpoint-{step - 8}", ignore_errors=True)
        saved(step)
print("weights:", model.weight.full_tensor().double().sum().item().hex() + ";")
dist.destroy_process_group()
"""
# The test gives orders through files on the volume.
HAZARDS = """
import os, time
from pathlib import Path

rank = os.environ["RANK"]
def order(name):
    return os.path.exists(f"/data/{name}")

def wait_for(name):
    while not order(name):
        time.sleep(0.1)

def save(number, size):
    os.makedirs(f"checkpoint-{number}")
    with open(f"checkpoint-{number}/{rank}", "wb") as file:
        file.truncate(size if rank == "0" else 1)
    if rank == "0":
        Path("latest").write_text(f"checkpoint-{number}")

found = sorted(map(str, Path().glob("checkpoint-*/*")))
has_failed = order("failed")
print("restarts with" if has_failed else "starts with", *found, Path("latest").read_text() if found else "nothing", ";")
if not found:
    save(1, 1)
    wait_for("large")
    save(2, 20 << 30)
    print("saved")
elif not has_failed:
    wait_for("failed")
    os.mkdir("/tmp")
while rank == "0" and order("rewrite"):
    Path("last.pt").write_bytes(os.urandom(1) * (100 << 20))
    time.sleep(0.5)
time.sleep(3600)
"""


def logged(trainings, pattern):
    def found():
        log = trainings.kubectl("logs", "train-worker-0", "-c", "trainer", check=False)
        assert (status := trainings.status("train")).get("phase") != "Failed", status
        return re.findall(pattern, log)

    return wait_for(found, pattern)[0]


@pytest.mark.parametrize(("name", "is_shared"), [("trainer", True), ("trainer", False), ("fsdp", True)])
def test_script_loses_a_pod_after_a_save(trainings, user, store, tmp_path, name, is_shared):  # noqa: F811
    def undisturbed():
        command = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        return subprocess.check_output([sys.executable, *command, user.folder / "train.py"], cwd=tmp_path, text=True)

    user.variables |= store
    (user.folder / "train.py").write_text(PAUSE + (TRAINER if name == "trainer" else FSDP))
    storage = "pvc://checkpoints --shared-dir output" if is_shared else "s3://team --secret s3-credentials"
    with checkpoint_volume(trainings):
        user.paceline(f"submit train.py --workers 2 --storage {storage} --env PYTHONPATH={MOUNT_POINT}")
        logged(trainings, "waiting for the kill")
        trainings.kubectl("delete", "pod", "train-worker-0", "--wait=false")
        assert trainings.wait("train")["phase"] == "Succeeded"
        assert logged(trainings, "weights: (.*;)") in once(tmp_path, f"own-{name}", undisturbed)
        user.paceline("download train -o results")
    whole = user.folder.glob("results/output/*" if is_shared else "results/output/*/model.safetensors")
    assert sorted(re.findall(r"checkpoint-(\d+)", str(list(whole)))) == ["16", "20"]


def test_copied_checkpoint_survives_an_eviction_an_error_and_a_forgotten_resume(trainings, user):  # noqa: F811
    (user.folder / "train.py").write_text(HAZARDS)
    manifest = training("train", ["python", "train.py"], workers=2, strategy="AllReduce", backoffLimit=3)
    (user.folder / "training.yaml").write_text(yaml.safe_dump(manifest))
    submit = "submit training.yaml --code . --storage pvc://checkpoints --volume checkpoints:/data --checkpoint-every 0"
    start = "starts with (.*) ;"
    whole = "checkpoint-1/0 checkpoint-1/1 checkpoint-1"
    with checkpoint_volume(trainings) as data:

        def wait_until_stored(name):
            index = data / f"train/results/{trainings.get('train')['metadata']['uid']}/worker-0.json"
            wait_for(lambda: index.exists() and f'"name":"{name}"' in index.read_text(), name)
            return index

        user.paceline(submit)
        wait_until_stored("latest")
        (data / "large").touch()
        logged(trainings, "saved")
        trainings.kubectl("delete", "pod", "train-worker-0", "--grace-period=2", "--wait=false")
        trainings.until("train", attempt=1)
        wait_for(lambda: logged(trainings, start) == whole, "a start with the whole checkpoint")

        (data / "large").unlink()
        (data / "rewrite").touch()
        (data / "failed").touch()
        assert logged(trainings, f"re{start}") == whole
        index = wait_until_stored("last.pt")

        index.parent.chmod(0o500)
        wait_for(lambda: "worker-0 has not stored 'last.pt'" in trainings.kubectl("get", "events"), "the event")
        assert "UploadBehind" in str(trainings.status("train")["conditions"])
        index.parent.chmod(0o700)
        (data / "rewrite").unlink()

        (advised,) = re.findall(r"to continue that instead: .*? (submit .*)", user.paceline(f"{submit} --replace"))
        assert logged(trainings, start) == "nothing"
        wait_until_stored("latest")
        assert advised.split()[-1] in user.paceline("download train --list")
        user.paceline(f"download train --id {advised.split()[-1]} -o first")
        assert len(set((user.folder / "first/last.pt").read_bytes())) == 1
        user.paceline(advised)
        assert logged(trainings, start) == whole
        assert "last.pt" in trainings.kubectl("exec", "train-worker-0", "-c", "trainer", "--", "ls")
