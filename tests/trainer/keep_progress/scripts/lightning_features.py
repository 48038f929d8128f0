"""A Lightning script with optional features, for attempts.py. It never asks to resume."""

import os
import pickle
import time

import lightning
import torch
from datasets_with_features import Rows, network, training_data
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.utils.data import DataLoader, default_collate
from torchdata.stateful_dataloader import StatefulDataLoader


class Regression(lightning.LightningModule):
    def __init__(self, script):
        super().__init__()
        self.layers = network()
        self.has = script.has
        self.trains_on = script.trains_on
        self.step_ended = script.step_ended
        self.seen_rows = 0

    def loss(self, batch):
        return (self.layers(batch["x"])[:, 0] - batch["labels"]).square().mean()

    def training_step(self, batch):
        self.trains_on(self.global_step + 1, batch["x"][:, 0])
        self.seen_rows += len(batch["x"])
        loss = self.loss(batch)
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def on_train_epoch_start(self):
        if self.has("freezing"):
            self.layers[1].eval()
            if self.current_epoch == 1:
                self.layers[0].requires_grad_(False)

    def on_save_checkpoint(self, checkpoint):
        if self.has("failing save"):
            checkpoint["unpicklable"] = lambda: None

    def validation_step(self, batch):
        self.log("val_loss", self.loss(batch | {"labels": -batch["labels"]}), sync_dist=True)

    def on_before_optimizer_step(self, _):
        self.step_ended(self.global_step + 1)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.05)
        if self.has("plateau"):
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0)
            return [optimizer], [{"scheduler": scheduler, "monitor": "loss"}]
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"}]


class Data(lightning.LightningDataModule):
    """A DataModule whose loader's processes unpickle it, and with it the Trainer."""

    def __init__(self, rows):
        super().__init__()
        self.rows = rows

    def collate(self, rows):
        return default_collate(rows)

    def train_dataloader(self):
        pickle.dumps(self.collate)
        return DataLoader(self.rows, 4, collate_fn=self.collate)


class Average(lightning.Callback):
    def __init__(self, model):
        self.weights = [each.detach().clone() for each in model.parameters()]

    def on_train_batch_end(self, trainer, model, *_):
        for average, weight in zip(self.weights, model.parameters(), strict=True):
            average.lerp_(weight.detach(), 0.1)


def loader(script, data, **settings):
    if script.has("workers"):
        settings |= {
            "num_workers": 1,
            "multiprocessing_context": "fork",
            "persistent_workers": script.has("persistent"),
        }
    kind = StatefulDataLoader if script.has("stateful loader") else DataLoader
    return kind(data, 2 if script.has("accumulation") else 4, **settings)


def train(script):
    lightning.seed_everything(0)
    model = None
    for call in range(1, 3 if script.has("folds") or script.has("stages") else 2):
        script.call = call
        data = training_data(script, torch.randint(100, ()).item())
        model = model if model is not None and script.has("stages") else Regression(script)
        average = Average(model)
        is_validated = bool(script.features & {"evaluation", "early stopping", "frequent evaluation"})
        saving = {"every_n_train_steps": 4} if script.has("step saves") else {}
        best = ModelCheckpoint(**({"monitor": "val_loss"} if script.has("early stopping") else saving))
        callbacks = [] if script.has("no saves") else [best]
        callbacks += [average] if script.has("average") else []
        callbacks += [EarlyStopping("val_loss", patience=2)] if script.has("early stopping") else []
        ranks = int(os.environ["WORLD_SIZE"])
        trainer = lightning.Trainer(
            default_root_dir=f"out-{time.time_ns()}" if script.has("dated folder") else "out",
            accelerator="cpu",
            devices=ranks,
            strategy="ddp" if ranks > 1 else "auto",
            max_epochs=4,
            max_steps=-1 if script.has("epochs") else 16,
            accumulate_grad_batches=2 if script.has("accumulation") else 1,
            val_check_interval=2 if script.has("frequent evaluation") else None,
            callbacks=callbacks,
            enable_checkpointing=not script.has("no saves"),
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        validation = loader(script, Rows(script, 9)) if is_validated else None
        training = Data(data) if script.has("data module") else loader(script, data, shuffle=not script.has("stream"))
        trainer.fit(model, training, validation)
        script.step_ended(0)
        script.export("weights", *model.state_dict().values(), *average.weights)
        rate = trainer.optimizers[0].param_groups[0]["lr"]
        script.export("figures", trainer.global_step, trainer.current_epoch, model.seen_rows, rate, torch.rand(1))
        if script.has("early stopping") and not script.has("no saves"):
            script.export("best", *torch.load(best.best_model_path, weights_only=True)["state_dict"].values())
