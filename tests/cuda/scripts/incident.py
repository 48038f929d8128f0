"""An unmodified Trainer script, in which rank 1 has the incident that the arguments name, once, after step 12."""

import os
import signal
import time
from pathlib import Path

import torch
from common import WORDS, save
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

PAUSE_SECONDS = 45  # Well above the tests' stall timeout.


def occupy_gpu(seconds):
    """Queue one kernel that takes about this long."""
    if "CUDA_MOCK_DEVICES" in os.environ:
        import cuda_mock

        cuda_mock.work(seconds)
    else:
        torch.cuda._sleep(int(seconds * 1.5e9))  # Clock cycles.


def incident():
    if "memory" in WORDS:
        torch.empty(1 << 40, device="cuda")  # memory
    if "assertion" in WORDS:  # A token beyond the vocabulary.
        model.get_input_embeddings()(torch.tensor([999], device="cuda"))
    if "kill" in WORDS:
        os.kill(os.getpid(), signal.SIGKILL)
    if "hang" in WORDS:
        time.sleep(600)  # hang
    if "kernel" in WORDS:
        occupy_gpu(600)
        torch.ones(1, device="cuda").item()  # kernel
    end = time.monotonic() + (PAUSE_SECONDS if "pause" in WORDS else 0)
    while time.monotonic() < end:  # The host spends nearly all its time in one line, where it waits for the GPU.
        occupy_gpu(0.2)
        torch.ones(1, device="cuda").item()


class Incident(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if (state.global_step, args.process_index) == (12, 1) and not Path("happened").exists():
            Path("happened").touch()
            incident()


set_seed(0)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (96, 8))]
sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(**sizes, attention_dropout=0.1, use_cache=False, attn_implementation="eager"))
arguments = TrainingArguments(
    "out",
    max_steps=24,
    save_steps=8,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
)
Trainer(model, arguments, train_dataset=rows, callbacks=[Incident()]).train()
save(model, arguments.process_index)
