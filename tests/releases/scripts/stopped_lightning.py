"""An unmodified Lightning script, which never asks to resume."""

import lightning
from exact_model import SAMPLES, Model, optimizer_and_schedule
from stopped_job import finish, step_ended
from torch.utils.data import DataLoader


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, batch):
        return self.model(batch)["loss"]

    def configure_optimizers(self):
        optimizer, schedule = optimizer_and_schedule(self)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def on_before_optimizer_step(self, _):
        step_ended(self.global_step + 1)


lightning.seed_everything(7)
module = Module()
# ModelCheckpoint would store the absolute path of its folder in the fixture.
quiet = {"enable_checkpointing": False, "logger": False, "enable_progress_bar": False}
trainer = lightning.Trainer(
    accelerator="cpu", strategy="ddp", devices=1, num_nodes=2, max_epochs=3, default_root_dir="out", **quiet
)
trainer.fit(module, DataLoader(SAMPLES))
finish(module.model)
