"""An ordinary Trainer script. With RESUME, it asks Trainer to resume from its last checkpoint.

It does not use `enable_jit_checkpoint`. In a drain, that leaves a checkpoint without weights, which fails each restart.
"""

import os
from datetime import timedelta

import faults
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint


class RecordSteps(TrainerCallback):
    """The benchmark's only hook into the training."""

    def on_step_end(self, _arguments, state, _control, **_):
        """Record the step."""
        faults.step_ended(state.global_step)


if "COLLECTIVE_TIMEOUT" in os.environ:  # On CPUs, Trainer ignores its own `ddp_timeout`.
    torch.distributed.init_process_group("gloo", timeout=timedelta(seconds=faults.COLLECTIVE_TIMEOUT))
frozen_values = int(os.environ.get("FROZEN_BYTES", "0")) // 4
output = faults.SHARED / "output"
output.mkdir(exist_ok=True)
set_seed(0)
data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 256, (400, 16))]
config = GPT2Config(vocab_size=256, n_positions=16, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
arguments = TrainingArguments(
    str(output),
    max_steps=1_000_000,
    save_steps=faults.SAVE_STEPS,
    per_device_train_batch_size=2,
    torch_compile=not frozen_values,
    ddp_find_unused_parameters=False,
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
model = GPT2LMHeadModel(config)
model.frozen = torch.nn.ParameterList(
    torch.ones(1 << 22) for _ in range(round(frozen_values / (1 << 22)))
).requires_grad_(False)
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[RecordSteps()])
trainer.train(resume_from_checkpoint=get_last_checkpoint(output) if "RESUME" in os.environ else None)
