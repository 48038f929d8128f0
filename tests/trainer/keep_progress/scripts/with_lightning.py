"""An ordinary Lightning script, with its default logger and checkpoints, which never asks to resume."""

import os

import lightning
import torch
from events import step_ended


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return (self.layer(batch) - 5).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)

    def on_before_optimizer_step(self, _):
        step_ended(self.global_step + 1)


lightning.seed_everything(0)
model = Model()
nodes = int(os.environ["WORLD_SIZE"])
trainer = lightning.Trainer(
    strategy="ddp", devices=1, num_nodes=nodes, max_epochs=3, accumulate_grad_batches=2, enable_progress_bar=False
)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(24, 4), shuffle=True))
if trainer.is_global_zero:
    torch.save(model.cpu().state_dict(), "final.pt")
