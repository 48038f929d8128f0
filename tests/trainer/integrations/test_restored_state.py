"""A resumed integration has its callbacks, their changes to the model, its totals and its samplers' epochs."""

import json
import shutil

import pytest

from tests.support.script_edits import edited

pytestmark = pytest.mark.slow

START = """
import glob, json, os, signal, time, torch, paceline
from torch import nn
from torch.utils.data import DataLoader
torch.manual_seed(0)
POINTS = torch.randn(48, 4)
def kill_once(step):
    if os.environ.get("KILL") == str(step) and paceline.rank() == 0 and not os.path.exists("killed"):
        while not glob.glob("run-2/checkpoints/step-*/checkpoint.json"):
            time.sleep(0.05)
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
def finish(model, **results):
    results["weights"] = {name: each.tolist() for name, each in model.state_dict().items()}
    if paceline.rank() == 0:
        with open("results.json", "w") as file:
            json.dump(results, file)
"""
LIGHTNING = """
from paceline.integrations.lightning import PacelineStrategy
import {package} as pl, torchmetrics
from {package}.callbacks import *
class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2))
        self.head = nn.Linear(8, 1)
        self.rows = torchmetrics.SumMetric()
        self.epochs = []
    def train_dataloader(self):
        return DataLoader(POINTS + self.current_epoch, 4, shuffle=True)
    def on_train_epoch_start(self):
        self.target = self.current_epoch / 10
    def training_step(self, x):
        kill_once(self.global_step)
        loss = (self.head(self.backbone(x)) - self.target).pow(2).mean()
        self.rows.update(len(x))
        self.log("rows", self.rows, on_step=False, on_epoch=True)
        self.log("inputs", x.mean(), on_step=False, on_epoch=True, sync_dist=True)
        return loss
    def on_train_epoch_end(self):
        self.epochs.append([self.trainer.callback_metrics[name].item() for name in ("rows", "inputs")])
    def validation_step(self, x):
        self.log("val_loss", 1.0 + self.current_epoch, sync_dist=True)
    def on_save_checkpoint(self, checkpoint):
        checkpoint["epochs"] = self.epochs
    def on_load_checkpoint(self, checkpoint):
        self.epochs = checkpoint["epochs"]
    def configure_optimizers(self):
        return torch.optim.Adam([each for each in self.parameters() if each.requires_grad], lr=0.01)
best = ModelCheckpoint(monitor="val_loss")
module = Module()
trainer = pl.Trainer(strategy=PacelineStrategy(), max_epochs=4, enable_progress_bar=False, callbacks=[best, {callbacks}], {options})
trainer.fit(module, val_dataloaders=DataLoader(POINTS[:8], 4))
finish(module, best=os.path.basename(best.best_model_path), epochs=module.epochs, steps=trainer.global_step)
"""
PRUNING = "ModelPruning('l1_unstructured', amount=0.2, use_lottery_ticket_hypothesis=False)"
EMA = "EMAWeightAveraging(decay=0.9)"
RELOADS = "reload_dataloaders_every_n_epochs=2"
SWA = "StochasticWeightAveraging(0.05, swa_epoch_start=2, annealing_epochs=3)"
TRAINER = """
import transformers
from paceline.integrations.transformers import Trainer
class Net(nn.Linear):
    def forward(self, x):
        kill_once(trainer.state.global_step)
        return {"loss": (super().forward(x) - 1).pow(2).mean()}
class ByEpoch(torch.utils.data.SequentialSampler):
    epoch = 0
    def set_epoch(self, epoch):
        self.epoch = epoch
    def __iter__(self):
        return iter(torch.arange(48).roll(5 * self.epoch).tolist())
class Sampling(Trainer):
    def _get_train_sampler(self, data):
        return ByEpoch(data)
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=4, num_train_epochs=4, learning_rate=0.05, logging_steps=5, save_strategy="no"
)
trainer = Sampling(Net(4, 1), arguments, train_dataset=[{"x": x} for x in POINTS])
finish(trainer.model, loss=trainer.train().training_loss)
"""
ACCELERATE = """
import copy
from paceline.integrations.accelerate import Accelerator
accelerator = Accelerator()
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, average, optimizer, loader = accelerator.prepare(model, copy.deepcopy(model), optimizer, DataLoader(POINTS, 4, True))
for epoch in paceline.epochs(loader, 4):
    for x in loader:
        accelerator.backward((model(x) - 1).pow(2).mean())
        optimizer.step()
        optimizer.zero_grad()
        average.weight.data.lerp_(model.weight.data, 0.1)
finish(average)
"""


def lightning(callbacks="", options="", package="lightning.pytorch"):
    return LIGHTNING.format(package=package, callbacks=callbacks, options=options)


# Each script, its strategy, and the step from which it resumes. An epoch has 6 batches.
RESUMES = {
    "finetuning-and-pruning": (lightning(f"BackboneFinetuning(2, train_bn=False), {PRUNING}"), "AllReduce", 15),
    "pruned-after-the-step": (lightning(PRUNING), "AllReduce", 6),
    "unfrozen-after-the-step": (lightning("BackboneFinetuning(2)"), "AllReduce", 12),
    "lottery-ticket": (lightning("ModelPruning('l1_unstructured', amount=0.2)"), "Synchronous", 15),
    "averaging-and-reloading": (lightning(EMA, RELOADS, "pytorch_lightning"), "Synchronous", 21),
    "swa-and-accumulation": (lightning(f"{SWA}, GradientAccumulationScheduler({{2: 2}})"), "AllReduce", 13),
    "trainer": (TRAINER, "Synchronous", 9),
    "accelerate": (ACCELERATE, "AllReduce", 9),
}


def results(outcome):
    assert outcome.code == 0, outcome.output
    assert "does not get back" not in outcome.output
    return json.loads((outcome.folder.parent / "results.json").read_text())


@pytest.mark.parametrize("name", RESUMES)
def test_resumed_run_has_the_same_results(run, name):
    script, strategy, step = RESUMES[name]
    spec = {"strategy": strategy, "checkpoint": {"everySteps": step, "keep": 10}}
    first = run(START + script, **spec)
    expected = results(first)
    checkpoint = min((first.folder / "checkpoints").glob("step-*"))
    assert checkpoint.name.endswith(f"0{step}")
    assert results(run(START + script, "--resume", str(checkpoint), **spec)) == expected


def test_replaced_worker_0_keeps_the_best_model(run, monkeypatch, tmp_path):
    spec = {"strategy": "AllReduce", "checkpoint": {"everySteps": 9}}
    expected = results(run(START + lightning(), **spec))
    shutil.rmtree(tmp_path / "lightning_logs")
    monkeypatch.setenv("KILL", "15")
    assert results(run(START + lightning(), **spec)) == expected
    assert (tmp_path / "killed").exists()
    assert [path.name for path in tmp_path.glob("lightning_logs/*/checkpoints/*")] == ["epoch=0-step=6.ckpt"]


def test_unsavable_callback_state_warns(run):
    callback = "type('Odd', (pl.Callback,), {'state_dict': lambda self: {'value': range(3)}})()"
    outcome = run(START + lightning(callback), workers=1, checkpoint={"everySteps": 9})
    assert outcome.code == 0, outcome.output
    assert "a resumed run does not get back the state of callback Odd" in outcome.output
    assert list(outcome.folder.glob("checkpoints/step-*"))


def test_epoch_loss_survives_a_lost_worker(run, monkeypatch):
    script = START + edited(lightning(), {'"inputs", x.mean()': '"inputs", loss'})
    spec = {"strategy": "AllReduce", "checkpoint": {"everySteps": 9}}
    expected = results(run(script, **spec))
    monkeypatch.setenv("KILL", "16")
    disturbed = run(script, **spec)
    assert results(disturbed) == expected
    assert "could change the epoch's totals" in disturbed.output
