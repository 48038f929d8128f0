"""A framework that resumes for longer, on more data or on other workers does all that its script asks for."""

import json
import re
from pathlib import Path

import pytest

from tests.support.script_edits import edited

pytestmark = pytest.mark.slow

MANUAL = Path(__file__).parents[3] / "docs/frameworks.md"
START = """
import json, torch, paceline
from torch.utils.data import DataLoader
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
POINTS = torch.randn({rows}, 4)
def finish(**results):
    with open(f"results-{{paceline.rank()}}.json", "w") as file:
        json.dump(results | dict(weights=model.weight.tolist()), file)
"""
TRAINER = """
import transformers
from paceline.integrations.transformers import Trainer
class Net(torch.nn.Sequential):
    def forward(self, x, return_loss=True):
        return dict(loss=(self[0](x) - 1).pow(2).mean())
class Saves(transformers.TrainerCallback):
    def on_save(self, *_, **__): pass
rows = [dict(x=x) for x in POINTS]
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows)
arguments = transformers.TrainingArguments("out", per_device_train_batch_size=4, {options})
trainer = Trainer(Net(model), arguments, train_dataset=rows, eval_dataset=rows[:4], callbacks=[Saves()])
trainer.train()
finish(epochs=trainer.state.epoch, steps=trainer.state.global_step, rate=trainer.lr_scheduler.get_last_lr()[0])
"""
LIGHTNING = """
import lightning
from paceline.integrations.lightning import PacelineStrategy
class Module(lightning.LightningModule):
    def training_step(self, x):
        loss = (self.net(x) - 1).pow(2).mean()
        self.log("mean", loss, on_step=False, on_epoch=True)
        return loss
    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]
    def on_load_checkpoint(self, checkpoint): pass
class Halves(lightning.Callback):
    def on_train_end(self, *_):
        model.weight.data /= 2
module = Module()
module.net = model
trainer = lightning.Trainer(strategy=PacelineStrategy(), logger=False, enable_checkpointing=False, callbacks=[Halves()], {options})
trainer.fit(module, DataLoader(POINTS, 4, shuffle=True))
finish(epochs=trainer.current_epoch, steps=trainer.global_step, mean=round(trainer.callback_metrics["mean"].item(), 5))
"""
ACCELERATE = """
from paceline.integrations.accelerate import Accelerator
accelerator = Accelerator()
def save_average(*_): pass
accelerator.register_save_state_pre_hook(save_average)
loader = DataLoader(range(len(POINTS)), 4, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
seen = []
for epoch in paceline.epochs(loader, 2):
    for rows in loader:
        accelerator.backward(loss := model(POINTS[rows]).pow(2).mean())
        optimizer.step()
        optimizer.zero_grad()
        seen += accelerator.gather(rows).tolist() * (not paceline.replaying())
    print(loss)
finish(seen=seen)
"""
UNCALLED = {TRAINER: "Saves.on_save", LIGHTNING: "Module.on_load_checkpoint", ACCELERATE: "save_average"}
CONSTANT = "lr_scheduler_type='constant'"
FIRST_IS_BEST = "load_best_model_at_end=True, eval_strategy='steps', eval_steps=2, save_steps=2, greater_is_better=True"


@pytest.fixture
def train(run, tmp_path):
    """Return the results of a run. The first one saves at step `saves`, and a later one may resume from there."""

    def results(script, options="", rows=48, workers=1, saves=1000, resumes=False):
        resume = ["--resume", str(min(tmp_path.glob("run-1/checkpoints/step-*")))] if resumes else []
        spec = {"strategy": "AllReduce", "workers": workers, "checkpoint": {"everySteps": saves, "keep": 9}}
        outcome = run((START + script).format(rows=rows, options=options), *resume, **spec)
        assert outcome.code == 0, outcome.output
        assert f"do not call these hooks: {UNCALLED.get(script, '')}" in outcome.output
        assert "makes more than" not in outcome.output
        assert ("a dataset had 48 samples" in outcome.output) == (rows != 48)
        return json.loads((tmp_path / "results-0.json").read_text())

    return results


# The script, its options, the change after 1.5 epochs of 12 steps, and the results.
CHANGES = {
    "trainer-workers": (TRAINER, "num_train_epochs=3", {"workers": 2}, {"epochs": 3, "steps": 27, "rate": 0}),
    "trainer-data": (TRAINER, "num_train_epochs=3", {"rows": 96}, {"epochs": 3, "steps": 60, "rate": 0}),
    "trainer-data-max-steps": (TRAINER, "max_steps=24", {"rows": 96}, {"epochs": 1.5, "steps": 24, "rate": 0}),
    "lightning-workers": (LIGHTNING, "max_epochs=3", {"workers": 2}, {"epochs": 3, "steps": 27}),
    "lightning-data": (LIGHTNING, "max_epochs=3", {"rows": 96}, {"epochs": 3, "steps": 60}),
}


@pytest.mark.parametrize("name", CHANGES)
def test_resized_run_completes_its_budget(train, tmp_path, name):
    script, options, change, expected = CHANGES[name]
    train(script, options, saves=18)
    results = train(script, options, resumes=True, **change)
    assert {key: results[key] for key in expected} == expected
    status = json.loads((tmp_path / "run-2/status.json").read_text())
    assert status["workers"][0]["total_steps"] == expected["steps"]


# The script, the steps and other options of the short run, and the options of the longer one.
LONGER = {
    "trainer-best": (TRAINER, 15, f"{CONSTANT}, {FIRST_IS_BEST}", f"{CONSTANT}, num_train_epochs=2"),
    "trainer-stream": (edited(TRAINER, {"=rows,": "=Stream(),"}), 5, CONSTANT, f"{CONSTANT}, max_steps=9"),
    "lightning-within-epoch": (LIGHTNING, 15, "", "max_epochs=2"),
    "lightning-more-steps": (LIGHTNING, 5, "", "max_steps=30"),
    "lightning-after-epoch": (LIGHTNING, 12, "", "max_steps=30"),
}


@pytest.mark.parametrize("name", LONGER)
def test_longer_run_continues_from_the_last_step(train, name):
    script, steps, short, longer = LONGER[name]
    train(script, f"max_steps={steps}, {short}", saves=steps)
    assert train(script, longer, resumes=True) == train(script, longer)


@pytest.mark.parametrize("step", [3, 6], ids=["within-epoch", "after-epoch"])
def test_accelerate_resumes_on_more_workers(train, step):
    whole = train(ACCELERATE, workers=2, saves=step)["seen"]
    assert train(ACCELERATE, workers=3, resumes=True)["seen"] == whole[8 * step :]


def test_documented_recipe_changes_trainers_learning_rate_on_resume(train):
    recipe = re.search(r"class NewRate[^`]+", MANUAL.read_text())[0]
    script = edited(TRAINER, {"trainer.train()": f"{recipe}trainer.add_callback(NewRate())\ntrainer.train()"})
    train(TRAINER, f"{CONSTANT}, learning_rate=0.1", saves=18)
    assert train(script, f"{CONSTANT}, learning_rate=0.02", resumes=True)["rate"] == 0.02
