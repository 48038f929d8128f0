"""Trainer and Accelerate with their FSDP2 settings, on gloo.

Accelerate ignores these settings without a GPU. The scripts lift that one condition, and run its FSDP2 code unchanged.
"""

import json

import pytest

from tests.support.runs import manifest
from tests.support.script_edits import edited
from tests.support.trainer.accelerate_on_cpus import ALLOW_CPUS
from tests.support.trainer.sharded import HOOKS, KILL

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # A test makes up to three runs.
SETTINGS = {"checkpoint": {"everySteps": 4}}
TRAINER = """
from paceline.integrations.transformers import Trainer
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

model = GPT2LMHeadModel(GPT2Config(vocab_size=37, n_positions=8, n_embd=12, n_layer=2, n_head=2))
model.unused = torch.nn.Linear(12, 1)  # The second worker has two empty shards.
rows = [{"input_ids": row, "labels": row} for row in torch.randint(37, (40, 8))]
arguments = TrainingArguments(
    "out", use_cpu=True, max_steps=12, per_device_train_batch_size=2, gradient_accumulation_steps=2,
    learning_rate=0.01, report_to=[], save_strategy="no", disable_tqdm=True, eval_strategy="steps", eval_steps=4,
    fsdp="full_shard auto_wrap", fsdp_config={"version": 2, "activation_checkpointing": True},
)
Trainer(model=model, args=arguments, train_dataset=rows, eval_dataset=rows[:4]).train()
"""
ACCELERATE = """
import paceline
from paceline.integrations.accelerate import Accelerator

plugin = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2)
accelerator = Accelerator(cpu=True, fsdp_plugin=plugin, gradient_accumulation_steps=2, parallelism_config=None)
model = torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.Dropout(0.2), torch.nn.Linear(7, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
loader = torch.utils.data.DataLoader(torch.randn(96, 5), batch_size=4, shuffle=True)
model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
for _ in paceline.epochs(loader, 3):
    for x in loader:
        with accelerator.accumulate(model):
            accelerator.backward((model(x) - x.sum(1, True)).square().mean())
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
"""
HSDP = "parallelism_config=accelerate.ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)"
SCRIPTS = {
    "trainer": (TRAINER, 2),
    "accelerate-hsdp": (edited(ACCELERATE, {"parallelism_config=None": HSDP}), 4),
}


@pytest.mark.sweep_except("trainer")
@pytest.mark.parametrize("name", SCRIPTS)
def test_killed_framework_resumes_its_sharded_model_exactly(run, reference, name):
    script, workers = SCRIPTS[name]
    undisturbed = reference(manifest(["python", "train.py"], "AllReduce", workers, **SETTINGS), ALLOW_CPUS + script)
    checkpoint = max(undisturbed.folder.glob("checkpoints/*/checkpoint.json"))
    assert json.loads(checkpoint.read_text())["format"] == 2
    outcome = run(ALLOW_CPUS + HOOKS + KILL + script, strategy="AllReduce", workers=workers, **SETTINGS)
    assert outcome.code == 0, outcome.output
    assert [restart["step"] for restart in outcome.result["restarts"]] == [4]
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]


@pytest.mark.parametrize(
    ("strategy", "old", "new", "advice"),
    [
        ("Synchronous", "", "", "set spec.topology to AllReduce"),
        (
            "AllReduce",
            "fsdp_version=2",
            "fsdp_version=1, sync_module_states=False",
            "but not FSDP1; set FSDP's version",
        ),
    ],
)
def test_unsupported_sharding_is_refused(run, strategy, old, new, advice):
    outcome = run(ALLOW_CPUS + edited(ACCELERATE, {old: new}), strategy=strategy)
    assert advice in outcome.result["error"]["message"], outcome.output
