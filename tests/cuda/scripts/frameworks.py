"""Train a tiny GPT-2 with dropout, using Trainer, Accelerate or Lightning."""

import itertools
import os

import torch
import torch.distributed as dist
import transformers
from common import IS_PLAIN, WORDS, disturb, save
from torch.utils.data import DataLoader

STEPS = 24
PRECISION = next(iter(WORDS & {"fp16", "bf16"}), "no")
MAX_NORM = 1.0 if "clip" in WORDS else 0.0
if "nudged" in WORDS:
    MAX_NORM += torch.finfo(torch.float32).eps
torch.manual_seed(0)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (STEPS * 4, 8))]
config = transformers.GPT2Config(vocab_size=32, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
config.use_cache = False
TRAINER_SETTINGS = {
    "per_device_train_batch_size": 2,
    "optim": "adamw_torch_fused" if "fused" in WORDS else "adamw_torch",
}
if "one_or_four" in WORDS:  # One plain process makes the same steps as four workers, apart from rounding.
    config.attn_pdrop = config.embd_pdrop = config.resid_pdrop = 0.0
    TRAINER_SETTINGS = {"per_device_train_batch_size": 4 if IS_PLAIN else 1, "optim": "sgd"}
network = transformers.GPT2LMHeadModel(config)
calls = itertools.count()


def before_forward(_, inputs):
    assert inputs[0].is_cuda
    if next(calls) == 14 and dist.get_rank() == 1:
        disturb()


def with_trainer():
    if IS_PLAIN:
        from transformers import Trainer
    else:
        from paceline.integrations.transformers import Trainer
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        learning_rate=0.01,
        max_grad_norm=MAX_NORM,
        disable_tqdm=True,
        fp16=PRECISION == "fp16",
        bf16=PRECISION == "bf16",
        **TRAINER_SETTINGS,
        **({"fsdp": True, "fsdp_config": {"version": 2}} if "fsdp" in WORDS else {}),
    )
    Trainer(model=network, args=arguments, train_dataset=rows).train()
    save(network, arguments.process_index)


def with_accelerate():
    if IS_PLAIN:
        from accelerate import Accelerator
    else:
        from paceline.integrations.accelerate import Accelerator
    accelerator = Accelerator(mixed_precision=PRECISION)
    optimizer = torch.optim.AdamW(network.parameters(), 0.01)
    model, optimizer, loader = accelerator.prepare(network, optimizer, DataLoader(rows, 2, pin_memory=True))
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        if MAX_NORM:
            accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        optimizer.zero_grad()
    save(network, accelerator.process_index)


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch, _):
            return self.network(**batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    if not IS_PLAIN:
        from paceline.integrations.lightning import PacelineStrategy
    trainer = lightning.Trainer(
        strategy="ddp" if IS_PLAIN else PacelineStrategy(),
        num_nodes=2 if IS_PLAIN and "NCCL_HOSTID" in os.environ else 1,  # Ranks that share a GPU are separate hosts.
        max_epochs=2,
        gradient_clip_val=MAX_NORM,
        enable_progress_bar=False,
        precision={"fp16": "16-mixed", "bf16": "bf16-mixed", "no": 32}[PRECISION],
    )
    trainer.fit(Module(), DataLoader(rows, 4, pin_memory=True))
    save(network, trainer.global_rank)


network.transformer.drop.register_forward_pre_hook(before_forward)
if "trainer" in WORDS:
    with_trainer()
elif "accelerate" in WORDS:
    with_accelerate()
else:
    with_lightning()
