"""The training behind the stored checkpoint with Lightning's progress. It must keep running under every later release."""

import lightning
from exact_model import SAMPLES, Model, optimizer_and_schedule
from torch.utils.data import DataLoader

from paceline.integrations.lightning import PacelineStrategy


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, batch, _):
        return self.model(batch)["loss"]

    def configure_optimizers(self):
        optimizer, schedule = optimizer_and_schedule(self)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Counter(lightning.Callback):
    def __init__(self):
        self.restored = 0
        self.own = 0

    def on_train_batch_end(self, *_):
        self.own += 1

    def state_dict(self):
        return {"steps": self.restored + self.own}

    def load_state_dict(self, state):
        self.restored = state["steps"]


lightning.seed_everything(7)
counter = Counter()
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy=PacelineStrategy(),
    max_epochs=3,
    callbacks=[counter],
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Module(), DataLoader(SAMPLES, shuffle=True))
assert trainer.global_step == counter.restored + counter.own == 15
print(f"this process trained {counter.own} steps")
