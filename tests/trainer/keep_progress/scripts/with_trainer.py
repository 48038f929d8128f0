"""An ordinary Trainer script with dropout, accumulation and evaluations, which never asks to resume."""

from transformers import Trainer  # isort: skip - This import is what imports torch.

import random
from pathlib import Path

import numpy
import torch
from events import RANK, WORDS, outliving_peer, step_ended
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments, set_seed


class NoteSteps(TrainerCallback):
    def __init__(self, call):
        self.call = call

    def on_step_end(self, args, state, control, **_):
        step_ended(state.global_step, self.call)


if "unseeded" in WORDS:
    with open(f"drawn-{RANK}", "a") as file:
        print(random.random(), numpy.random.rand(), torch.rand(()).item(), file=file)
else:
    set_seed(0)
if "forgets" in WORDS:  # As a framework would whose loader has a fault.
    torch.optim.AdamW.load_state_dict = lambda *_: None
if "outlives-peer" in WORDS and RANK == 0 and not Path("stopped").exists():
    Trainer._save = outliving_peer(Trainer._save)
data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 50, (40, 8))]
config = GPT2Config(vocab_size=50, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config)
options = {"fsdp": True, "fsdp_config": {"version": 2}} if "fsdp" in WORDS else {"ddp_find_unused_parameters": False}
for call in range(1, int(WORDS.get("calls", "1")) + 1):
    args = TrainingArguments(
        "out",
        max_steps=int(WORDS.get("steps", "12")) * call,
        save_steps=1000,
        eval_strategy="epoch",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=1e-2,
        lr_scheduler_type="constant",
        use_cpu=not torch.cuda.is_available(),
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    trainer = Trainer(model, args, train_dataset=data, eval_dataset=data[:4], callbacks=[NoteSteps(call)])
    trainer.train()
weights = {name: getattr(each, "full_tensor", each.detach)().cpu() for name, each in model.named_parameters()}
if RANK == 0:
    torch.save(weights, "final.pt")
torch.distributed.destroy_process_group()
