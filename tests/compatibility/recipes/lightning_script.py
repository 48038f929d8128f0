"""The recipes with Lightning."""

import copy

import lightning
import task
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, WeightAveraging
from safetensors.torch import save_file
from torch.utils.data import DataLoader, DistributedSampler

from paceline.integrations.lightning import PacelineStrategy


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = task.pretrained()

    def training_step(self, batch, _):
        task.die_once(self.global_step)
        return self.network(*batch)["loss"]

    def validation_step(self, batch, _):
        self.log("val_loss", self.network(*batch)["loss"], sync_dist=True)

    def configure_optimizers(self):
        optimizer, scheduler = task.optimizer_and_scheduler(task.parallelize(self.network))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


module = Module()
best = ModelCheckpoint("out", monitor="val_loss")
trainer = lightning.Trainer(
    strategy=PacelineStrategy(),
    max_epochs=6,
    accumulate_grad_batches=task.ACCUMULATE,
    callbacks=[WeightAveraging(), EarlyStopping("val_loss", patience=task.PATIENCE), best],
    logger=False,
    enable_progress_bar=False,
)
share = {"num_replicas": trainer.world_size, "rank": trainer.global_rank, "shuffle": False}
batch_size = task.GLOBAL_BATCH // trainer.world_size
trainer.fit(
    module, *(DataLoader(each, batch_size, sampler=DistributedSampler(each, **share)) for each in task.datasets())
)
average = copy.deepcopy(module.state_dict())  # The callback leaves the average in the model.
module.load_state_dict(torch.load(best.best_model_path)["state_dict"])
if trainer.is_global_zero:
    save_file(module.state_dict(), "model.safetensors")
task.finish(
    average, epochs=trainer.current_epoch, best=best.best_model_score, last=trainer.callback_metrics["val_loss"]
)
