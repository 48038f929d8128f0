"""The integrations refuse what they cannot train, and say what to change."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.sweep]

MODEL = """
import torch, paceline
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""
ACCELERATOR = "from paceline.integrations.accelerate import Accelerator\n"
SECOND_MODEL = """
other = torch.nn.Linear(2, 1)
Accelerator().prepare(model, other, optimizer)
torch.optim.SGD(other.parameters(), lr=0.1).step()
"""
TRAINER = """
import transformers
from paceline.integrations.transformers import Trainer
class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}
trainer = Trainer(Net(2, 1), transformers.TrainingArguments("out"), train_dataset=[{"x": torch.ones(2)}] * 8)
"""
LIGHTNING = """
import lightning
from paceline.integrations.lightning import PacelineStrategy
class Module(lightning.LightningModule):
    def training_step(self, batch): ...
    def configure_optimizers(self): ...
lightning.Trainer(strategy=PacelineStrategy(), %s, max_epochs=1).fit(Module(), [1])
"""


@pytest.mark.parametrize(
    ("script", "advice"),
    [
        (ACCELERATOR + "Accelerator().prepare(optimizer)", "prepare an optimizer together with its model"),
        (ACCELERATOR + "a = Accelerator(); a.backward(a.prepare(model)(torch.ones(2)))", "pass each optimizer to"),
        (ACCELERATOR + SECOND_MODEL, "pass each optimizer to"),
        ("import accelerate; accelerate.PartialState()\n" + ACCELERATOR + "Accelerator()", "before creating"),
        (TRAINER + "trainer.train(); trainer.train()", "once per script"),
        (TRAINER + "paceline.distribute(model, optimizer); trainer.train()", "remove paceline.distribute()"),
        (LIGHTNING % "devices=2", "one device per worker"),
        (
            LIGHTNING % "callbacks=lightning.pytorch.callbacks.LearningRateFinder()",
            "run the search in a standalone run",
        ),
    ],
    ids=[
        "no-model",
        "no-optimizer",
        "second-model",
        "late-import",
        "second-training",
        "distribute-too",
        "several-devices",
        "tuner",
    ],
)
def test_integration_misuse_is_rejected_with_advice(run, script, advice):
    outcome = run(MODEL + script)
    assert outcome.code == 1
    assert advice in outcome.output, outcome.output
