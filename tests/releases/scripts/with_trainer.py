"""The training behind the stored checkpoint with Trainer's progress. It must keep running under every later release."""

import tempfile

from exact_model import SAMPLES, Model, optimizer_and_schedule
from transformers import TrainerCallback, TrainingArguments
from transformers.trainer_callback import ExportableState

from paceline.integrations.transformers import Trainer


class Counter(TrainerCallback, ExportableState):
    def __init__(self):
        self.restored = 0
        self.own = 0

    def on_step_end(self, *_, **__):
        self.own += 1

    def state(self):
        return {"args": {}, "attributes": {"restored": self.restored + self.own}}


model = Model()
counter = Counter()
with tempfile.TemporaryDirectory() as output:
    arguments = TrainingArguments(
        output,
        use_cpu=True,
        num_train_epochs=3,
        per_device_train_batch_size=1,
        max_grad_norm=0,
        logging_steps=3,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    data = [{"target": sample} for sample in SAMPLES]
    trainer = Trainer(
        model, arguments, train_dataset=data, optimizers=optimizer_and_schedule(model), callbacks=[counter]
    )
    trainer.train()
assert [entry["step"] for entry in trainer.state.log_history if "loss" in entry] == [3, 6, 9, 12, 15]
assert counter.restored + counter.own == 15
print(f"this process trained {counter.own} steps")
