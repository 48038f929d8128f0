"""An ordinary Lightning script with a cosine schedule, a validation and its best checkpoint."""

import argparse
import os

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

parser = argparse.ArgumentParser()
for name, default in {"out": "", "lr": 0.01, "epochs": 2, "batch": 2, "period": 30, "patience": 99}.items():
    parser.add_argument(f"--{name}", type=type(default), default=default)
args = parser.parse_args()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(4, 1))

    def training_step(self, batch):
        if self.global_rank == 0:
            with open(f"{args.out}.steps", "a") as file:
                print(self.global_step + 1, self.current_epoch, self.optimizers().param_groups[0]["lr"], file=file)
        return (self.layers(batch) - 5).square().mean()

    def validation_step(self, batch):
        self.log("val_loss", (self.layers(batch) - 5).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=args.lr)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.period)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


lightning.seed_everything(0)
model = Model()
best = ModelCheckpoint(args.out, "best", monitor="val_loss")
trainer = lightning.Trainer(
    strategy="ddp",
    devices=1,
    num_nodes=int(os.environ["WORLD_SIZE"]),
    max_epochs=args.epochs,
    callbacks=[
        best,
        EarlyStopping("val_loss", min_delta=99, patience=args.patience),
        ModelCheckpoint(args.out, "{step}", every_n_train_steps=4, save_top_k=-1),
    ],
    logger=False,
    enable_progress_bar=False,
)
rows = torch.randn(32, 4)
loader = torch.utils.data.DataLoader
trainer.fit(model, loader(rows[:24], args.batch, shuffle=True), loader(rows[24:], 4))
if trainer.is_global_zero:
    print("best:", best.best_model_path, "val_loss:", trainer.callback_metrics["val_loss"].item())
    torch.save(model.cpu().state_dict(), f"{args.out}.pt")
