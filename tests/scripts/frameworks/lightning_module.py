import os

import lightning
import torch
from data import DATA, accuracy, network


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = network()

    def training_step(self, batch, _):
        points, sides = batch
        return torch.nn.functional.cross_entropy(self.network(points), sides)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


module = Module()
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=1,
    num_nodes=int(os.environ["WORLD_SIZE"]),
    max_epochs=10,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(module, torch.utils.data.DataLoader(DATA, batch_size=16, shuffle=True))
print("RESULT", accuracy(module.network))
