"""The training behind the stored run with findings, which need at least 20 steps."""

import torch
from exact_loop import train
from exact_model import Model

torch.manual_seed(7)
model = Model()
train(model, torch.optim.SGD(model.parameters(), lr=0.125), steps=25)
