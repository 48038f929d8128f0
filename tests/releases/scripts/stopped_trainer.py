"""An unmodified Trainer script, which never asks to resume."""

import torch
from exact_model import SAMPLES, Model, optimizer_and_schedule
from stopped_job import finish, step_ended
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed


class NoteSteps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        step_ended(state.global_step)


set_seed(7)
model = Model()
arguments = TrainingArguments(
    "out", use_cpu=True, max_steps=9, per_device_train_batch_size=1, max_grad_norm=0, report_to=[], disable_tqdm=True
)
data = [{"target": sample} for sample in SAMPLES]
Trainer(model, arguments, train_dataset=data, optimizers=optimizer_and_schedule(model), callbacks=[NoteSteps()]).train()
finish(model)
torch.distributed.destroy_process_group()
