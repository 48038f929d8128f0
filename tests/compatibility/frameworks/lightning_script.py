"""A module with accumulation, clipping and a schedule that follows its validation, which stops early after 18 steps."""

import common
import lightning
import torch
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from paceline.integrations.lightning import PacelineStrategy


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = common.network()
        self.rows = torchmetrics.SumMetric()

    def prepare_data(self):
        with open("prepared", "a") as file:
            print(self.global_rank, file=file)

    def training_step(self, batch, _):
        common.die_once_after(self.global_step)
        x, y = batch
        return torch.nn.functional.cross_entropy(self.network(x), y) * common.noise()

    def validation_step(self, batch, _):
        self.rows.update(len(batch[0]))
        self.log("val_rows", self.rows)
        self.log("val_logit", self.network(batch[0]).mean(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        by_step = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
        return [optimizer], [{"scheduler": plateau, "monitor": "val_rows"}, {"scheduler": by_step, "interval": "step"}]


module = Module()
trainer = lightning.Trainer(
    strategy=PacelineStrategy(),
    max_epochs=4,
    max_steps=-1 if common.OWN_CHECKPOINT else 24,  # With it, Lightning's own resume fails in EarlyStopping.
    accumulate_grad_batches=common.ACCUMULATE,
    gradient_clip_val=0.3,
    callbacks=[EarlyStopping("val_rows", patience=2), ModelCheckpoint("out", "{epoch}", save_top_k=-1)],
    logger=CSVLogger("out"),
    log_every_n_steps=3,
    enable_model_summary=False,
)
data = common.points(48, seed=1)
# Lightning adds this sampler by itself only if there are several processes.
sampler = None if trainer.world_size > 1 else torch.utils.data.DistributedSampler(data, num_replicas=1, rank=0)
train = DataLoader(data, common.BATCH, shuffle=sampler is None, sampler=sampler)
trainer.fit(module, train, DataLoader(common.points(8, seed=2), common.BATCH), ckpt_path=common.OWN_CHECKPOINT)
found = trainer.callback_metrics
common.finish(
    module, steps=trainer.global_step, evaluated=found["val_rows"].item(), metrics=[found["val_logit"].item()]
)
