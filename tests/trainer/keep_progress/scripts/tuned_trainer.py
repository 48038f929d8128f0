"""An ordinary Trainer script that takes Trainer's own arguments, as the examples of Transformers do."""

from transformers import Trainer  # isort: skip - This import is what imports torch.

import torch
from transformers import GPT2Config, GPT2LMHeadModel, HfArgumentParser, TrainingArguments, set_seed

(args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
set_seed(0)
data = [{"input_ids": row, "labels": row} for row in (torch.arange(8) + torch.randint(0, 42, (48, 1)))]
config = GPT2Config(vocab_size=50, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
trainer = Trainer(GPT2LMHeadModel(config), args, train_dataset=data[:40], eval_dataset=data[40:])
trainer.train()
trainer.save_model()
trainer.save_state()
