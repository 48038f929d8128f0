"""An unmodified Trainer script for the Llama with 1B parameters, which prints how long its one save has taken."""

import sys
import time
from typing import Any

import models
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

SAVED_STEP = 5


class SaveOnce(TrainerCallback):
    """A callback that asks for one save, and times it."""

    def on_step_end(self, _: TrainingArguments, state: TrainerState, control: TrainerControl, **__: Any) -> None:
        """Start the clock."""
        control.should_save |= state.global_step == SAVED_STEP
        models.synchronize()
        self.started = time.perf_counter()

    def on_save(self, *_: Any, **__: Any) -> None:
        """Print the seconds since the end of the step."""
        print(f"Trainer saved in {time.perf_counter() - self.started:.2f} s")


tokens = models.batch("1B", 64, 1024)["input_ids"]
arguments = TrainingArguments(
    sys.argv[1],
    max_steps=100_000,
    save_steps=100_000,
    per_device_train_batch_size=2,
    bf16=not models.IS_TINY,
    use_cpu=models.DEVICE == "cpu",
    disable_tqdm=True,
)
rows = [{"input_ids": row, "labels": row} for row in tokens]
Trainer(models.create("1B"), arguments, train_dataset=rows, callbacks=[SaveOnce()]).train()
