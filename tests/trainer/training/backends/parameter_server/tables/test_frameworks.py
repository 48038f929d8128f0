"""Accelerate and Lightning train embedding tables on the servers."""

import pytest
from safetensors.torch import load_file

from tests.support.runs import manifest
from tests.support.tables import assert_close

pytestmark = [pytest.mark.slow, pytest.mark.sweep]

MODEL = """
import torch, paceline
from torch import nn
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randint(600, (64, 3)), torch.randn(64, 1))
loader = torch.utils.data.DataLoader(data, batch_size=32)  # Each step has all samples, however they are divided.
model = nn.Sequential(nn.EmbeddingBag(600, 4, sparse=True), nn.Linear(4, 1))
optimizer = torch.optim.Adagrad(model.parameters(), lr=0.1)
"""
PLAIN = """
paceline.distribute(model, optimizer)
for _, (x, y) in paceline.steps(paceline.shard(loader), 4):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
"""
FRAMEWORKS = {
    "accelerate": """
from paceline.integrations.accelerate import Accelerator
accelerator = Accelerator()
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for x, y in (batch for epoch in range(4) for batch in loader):
    optimizer.zero_grad()
    accelerator.backward(nn.functional.mse_loss(model(x), y))
    optimizer.step()
""",
    "lightning": """
import lightning
from paceline.integrations.lightning import PacelineStrategy

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        for name, child in model.named_children():
            self.add_module(name, child)

    def training_step(self, batch, index):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def configure_optimizers(self):
        return optimizer

lightning.Trainer(strategy=PacelineStrategy(), max_epochs=4, logger=False).fit(Module(), loader)
""",
}


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_framework_gives_the_weights_of_a_plain_loop(run, reference, framework):
    outcome = run(MODEL + FRAMEWORKS[framework], checkpoint={"everySteps": 2})
    assert outcome.code == 0, outcome.output
    plain = reference(manifest(["python", "train.py"]), MODEL + PLAIN)
    assert_close(*(load_file(each.folder / "weights.safetensors") for each in (outcome, plain)), 1e-4)
